/** Bounds the memory and the noise if messages contain data. */
const MAX_WARNINGS = 100;
const emitted = new Set<string>();

export function warnOnce(message: string): void {
  if (!emitted.has(message) && emitted.size < MAX_WARNINGS) {
    emitted.add(message);
    process.emitWarning(message, "ClaimlockWarning");
  }
}

/** Reports misspelt options. It does not throw, because a correct program may pass an object with further properties. */
export function warnOfUnknown(subject: string, options: object, known: readonly string[]): void {
  for (const name of Object.keys(options)) {
    if (!known.includes(name)) {
      warnOnce(`unknown ${subject} option ${JSON.stringify(name)} is ignored: check its spelling`);
    }
  }
}
