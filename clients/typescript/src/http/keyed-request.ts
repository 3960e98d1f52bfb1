/** Marks a stored `storeAs` reference. In the API, status 0 means arbitrary bytes. */
export const REFERENCE_STATUS = 0;

/** A request with the key, scope and operation of its claim. */
export interface KeyedRequest<R> {
  readonly request: R;
  readonly key: string;
  readonly scope: string;
  readonly operation: string;
}
