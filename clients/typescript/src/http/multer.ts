import { createHash } from "node:crypto";
import { createReadStream } from "node:fs";
import { formDigest, partDigest, sha256 } from "./form.js";

interface UploadedFile {
  readonly fieldname?: string;
  readonly originalname?: string;
  readonly mimetype?: string;
  readonly buffer?: Uint8Array;
  readonly path?: string;
  // The names that express-fileupload uses.
  readonly name?: string;
  readonly data?: Uint8Array;
  readonly tempFilePath?: string;
}

interface Uploads {
  readonly file?: UploadedFile;
  readonly files?: UploadedFile[] | Record<string, UploadedFile[]>;
}

/** The fingerprint of a form parsed by multer or express-fileupload. Undefined unless every file is in memory or on disk. */
export async function multerDigest(req: object, fields: object): Promise<Buffer | undefined> {
  const { file, files } = req as Uploads;
  // Multer's fields have no prototype. Another parser may have put files where they cannot be found.
  if (file === undefined && files === undefined && Object.getPrototypeOf(fields) !== null) {
    return undefined;
  }
  const parts = Object.entries(fields).flatMap(([name, value]) => fieldParts(name, value));
  for (const [field, uploads] of [["", file ?? []] as const, ...Object.entries(files ?? {})]) {
    for (const upload of [uploads].flat()) {
      const part = await filePart(field, upload).catch(() => undefined);
      if (part === undefined) {
        return undefined;
      }
      parts.push(part);
    }
  }
  return formDigest(parts);
}

/** Reverses multer's grouping of repeated and bracketed field names. */
function fieldParts(name: string, value: unknown): Buffer[] {
  if (typeof value === "string") {
    return [partDigest({ name: asSent(name) }, sha256(value))];
  }
  const isGroup = Array.isArray(value) || (value != null && Object.getPrototypeOf(value) === null);
  const entries = isGroup ? Object.entries(value) : [];
  if (entries.length === 0) {
    // Converted by a validator.
    return [partDigest({ name: asSent(name), type: "application/json" }, sha256(JSON.stringify(value) ?? ""))];
  }
  const isRepeated =
    entries.length > 1 && entries.every(([key, item], at) => key === `${at}` && typeof item === "string");
  return entries.flatMap(([key, item]) => fieldParts(isRepeated ? name : `${name}[${key}]`, item));
}

async function filePart(field: string, file: UploadedFile): Promise<Buffer | undefined> {
  const { fieldname = field, originalname = file.name, mimetype, path = file.tempFilePath } = file;
  if (originalname === undefined) {
    return undefined;
  }
  // `data` is empty if there is a temporary file.
  const buffer = file.buffer ?? (path ? undefined : file.data);
  const chunks = buffer === undefined ? path && createReadStream(path) : [buffer];
  if (!chunks) {
    return undefined;
  }
  const content = createHash("sha256");
  for await (const chunk of chunks) {
    content.update(chunk);
  }
  return partDigest({ name: asSent(fieldname), filename: asSent(originalname), type: mimetype }, content.digest());
}

/** Multer decodes names as Latin-1 by default. */
function asSent(name: string): Buffer {
  return Buffer.from(name, /[\u0100-\uffff]/.test(name) ? "utf8" : "latin1");
}
