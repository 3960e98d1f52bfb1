import { readFileSync } from "node:fs";
import { now } from "../util/time.js";

/** How often a file is looked at. It is small and on this machine, as a mounted secret is. */
const LOOKS_EVERY = 1000;

/** The credential that goes with each call, which may be in a file that somebody renews. */
export class Credential {
  readonly #file: string | undefined;
  #value: string | undefined;
  #looked = now();
  /** How many there have been before it. */
  number = 0;

  constructor(value: string | undefined, file: string | undefined) {
    this.#value = value;
    this.#file = file;
  }

  /** The one that a call or stream goes with that begins now. */
  get value(): string | undefined {
    if (now() - this.#looked >= LOOKS_EVERY) {
      this.#look();
    }
    return this.#value;
  }

  /** Whether there is another one than that of this number, which the service refused. */
  isRenewedSince(number: number): boolean {
    this.#look();
    return this.number > number;
  }

  /** While a file is being replaced it may be away, or empty: then the last credential stands. */
  #look(): void {
    this.#looked = now();
    if (this.#file === undefined) {
      return;
    }
    let value: string;
    try {
      value = readFileSync(this.#file, "utf8").trim();
    } catch {
      return;
    }
    if (/^[\x20-\x7e]+$/.test(value) && value !== this.#value) {
      this.#value = value;
      this.number += 1;
    }
  }
}
