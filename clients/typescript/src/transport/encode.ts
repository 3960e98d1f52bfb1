import { type DescField, type DescMessage, type MessageShape, ScalarType, toBinary } from "@bufbuild/protobuf";
import { WireType } from "@bufbuild/protobuf/wire";
import { FeatureSet_FieldPresence } from "@bufbuild/protobuf/wkt";

/** The length of a smaller message, or of a field in it, takes at most two bytes. */
const MAX_SMALL = 16 * 1024;

/** Messages are written one after another. A full buffer is replaced, never overwritten. */
let buffer = Buffer.alloc(0);
let at = 0;

/**
 * Like `toBinary`, whose allocations would take a third of a pipelined call's CPU time. Large messages and unusual or
 * invalid values are left to it. The result may share its buffer, so do not retain it.
 */
export function encode<Schema extends DescMessage>(schema: Schema, message: MessageShape<Schema>): Uint8Array {
  if (buffer.length - at < MAX_SMALL) {
    [buffer, at] = [Buffer.allocUnsafeSlow(4 * MAX_SMALL), 0];
  }
  const start = at;
  const isWritten = writeMessage(schema, message) && at - start < MAX_SMALL;
  at = isWritten ? at : start;
  return isWritten ? buffer.subarray(start, at) : toBinary(schema, message);
}

function writeMessage(schema: DescMessage, message: Record<string, unknown>): boolean {
  for (const field of schema.fields) {
    const oneof = field.oneof && (message[field.oneof.localName] as { case?: string; value?: unknown });
    const value = oneof ? oneof.value : message[field.localName];
    const omitsZero = field.presence === FeatureSet_FieldPresence.IMPLICIT;
    const isSet = oneof ? oneof.case === field.localName : omitsZero || value !== undefined;
    if (isSet && !writeField(field, value, omitsZero)) {
      return false;
    }
  }
  return message.$typeName === schema.typeName && message.$unknown === undefined;
}

function writeField(field: DescField, value: unknown, omitsZero: boolean): boolean {
  if (field.fieldKind === "list" && omitsZero) {
    return field.listKind === "message" && Array.isArray(value) && value.every((it) => writeField(field, it, false));
  }
  const start = at;
  const isLong = field.scalar === ScalarType.INT64;
  const isInteger = isLong || field.scalar === ScalarType.INT32 || field.fieldKind === "enum";
  writeVarint(field.number * 8 + (isInteger ? WireType.Varint : WireType.LengthDelimited));
  const number = isLong && typeof value === "bigint" ? Number(value) : (value as number);
  const isInRange = isInteger && Number.isInteger(number) && number >= 0 && number < (isLong ? 2 ** 53 : 2 ** 31);
  const written = isInRange ? writeVarint(number) : writeDelimited(field, value);
  at = omitsZero && written === 0 ? start : at;
  return written !== undefined;
}

/** Returns the length, if the value is written. */
function writeDelimited(field: DescField, value: unknown): number | undefined {
  const from = ++at;
  if (field.scalar === ScalarType.STRING && typeof value === "string" && at + value.length * 3 < buffer.length) {
    at += value === "" ? 0 : buffer.write(value, at);
  } else if (field.scalar === ScalarType.BYTES && value instanceof Uint8Array && at + value.length < buffer.length) {
    buffer.set(value, at);
    at += value.length;
  } else if (field.message === undefined || !writeMessage(field.message, value as Record<string, unknown>)) {
    return undefined;
  }
  const length = at - from;
  if (length >= 128) {
    buffer.copyWithin(from + 1, from, at);
  }
  at = from - 1;
  writeVarint(length);
  at += length;
  return length;
}

function writeVarint(value: number): number {
  let rest = value;
  for (; rest >= 128; rest = Math.floor(rest / 128)) {
    buffer[at++] = rest | 128;
  }
  buffer[at++] = rest;
  return value;
}
