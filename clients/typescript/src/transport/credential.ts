import { readTextFile } from "../util/text-file.js";
import { now } from "../util/time.js";

/** Reads are synchronous: the file is assumed to be small and local, like a mounted secret. */
const RELOAD_INTERVAL = 1000;

/** A bearer token, optionally reloaded from a file. */
export class Credential {
  readonly #file: string | undefined;
  #value: string | undefined;
  #loadedAt = now();
  /** Incremented each time the value changes. */
  generation = 0;

  constructor(value: string | undefined, file: string | undefined) {
    this.#value = value;
    this.#file = file;
  }

  get value(): string | undefined {
    if (now() - this.#loadedAt >= RELOAD_INTERVAL) {
      this.#reload();
    }
    return this.#value;
  }

  /** Reloads the file and returns whether the credential is newer than `generation`. */
  hasRotatedSince(generation: number): boolean {
    this.#reload();
    return this.generation > generation;
  }

  /** Keeps the previous value if the file is missing or empty, as it can be during rotation. */
  #reload(): void {
    this.#loadedAt = now();
    if (this.#file === undefined) {
      return;
    }
    let value: string;
    try {
      value = readTextFile(this.#file).trim();
    } catch {
      return;
    }
    if (/^[\x20-\x7e]+$/.test(value) && value !== this.#value) {
      this.#value = value;
      this.generation += 1;
    }
  }
}
