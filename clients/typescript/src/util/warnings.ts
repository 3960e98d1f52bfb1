/** Bounds the memory and the noise if messages contain data. */
const MAX_WARNINGS = 100;
const emitted = new Set<string>();

export function warnOnce(message: string): void {
  if (!emitted.has(message) && emitted.size < MAX_WARNINGS) {
    emitted.add(message);
    process.emitWarning(message, "ClaimlockWarning");
  }
}
