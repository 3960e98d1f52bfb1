/** Temporarily overrides an object's properties. Writes to them become visible after `restore`. */
export class PropertyMask {
  readonly #target: object;
  readonly #originals = new Map<string, PropertyDescriptor | undefined>();

  constructor(target: object, overrides: Readonly<Record<string, unknown>>) {
    this.#target = target;
    for (const [name, value] of Object.entries(overrides)) {
      const own = Object.getOwnPropertyDescriptor(target, name);
      if (own === undefined && !(name in target)) {
        continue;
      }
      this.#originals.set(name, own);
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

  restore(): void {
    for (const [name, own] of this.#originals) {
      if (own === undefined) {
        delete (this.#target as Record<string, unknown>)[name];
      } else {
        Object.defineProperty(this.#target, name, own);
      }
    }
    this.#originals.clear();
  }
}
