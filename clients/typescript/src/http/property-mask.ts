/** Shows other values of an object's properties until it is lifted; what is written to them meanwhile is found then. */
export class Mask {
  readonly #target: object;
  readonly #behind = new Map<string, PropertyDescriptor | undefined>();

  constructor(target: object, shown: Readonly<Record<string, unknown>>) {
    this.#target = target;
    for (const [name, value] of Object.entries(shown)) {
      const own = Object.getOwnPropertyDescriptor(target, name);
      if (own === undefined && !(name in target)) {
        continue;
      }
      this.#behind.set(name, own);
      Object.defineProperty(target, name, {
        configurable: true,
        enumerable: own?.enumerable ?? false,
        get: () => value,
        set: (written: unknown) => {
          if (own !== undefined && "value" in own) {
            own.value = written;
          }
        },
      });
    }
  }

  /** Shows the properties as they are. */
  lift(): void {
    for (const [name, own] of this.#behind) {
      if (own === undefined) {
        delete (this.#target as Record<string, unknown>)[name];
      } else {
        Object.defineProperty(this.#target, name, own);
      }
    }
    this.#behind.clear();
  }
}
