/** Marks a record that holds what `storeAs` made instead of a response: the contract's "any bytes with status 0". */
export const REFERENCE = 0;

/** What one request is to the service. */
export interface Subject<R> {
  readonly request: R;
  readonly key: string;
  readonly scope: string;
  readonly operation: string;
}
