// Names, paths and messages: bytes on the wire, strings for the caller. A byte that is not UTF-8
// is written as U+FFFD, `x` and two hex digits, as rpc/common/api_json.py writes it.
import { createFileRegistry, fromBinary, getOption, ScalarType } from "@bufbuild/protobuf";
import type { DescField, DescMessage } from "@bufbuild/protobuf";
import { FileDescriptorSetSchema } from "@bufbuild/protobuf/wkt";
import { is_text } from "./gen/api.js";
import { wire as descriptors } from "./gen/tables.js";

/** The API as the protos state it. */
export const wire = createFileRegistry(
  fromBinary(FileDescriptorSetSchema, Buffer.from(descriptors, "base64")),
);

// These patterns work on strings with one character for each byte.
const MARK = "\xef\xbf\xbd";
const HEX = "[89a-f][0-9a-f]";
const TAIL = "[\x80-\xbf]";
const UTF8 =
  `[\xc2-\xdf]${TAIL}|(?:\xe0[\xa0-\xbf]|\xed[\x80-\x9f]|[\xe1-\xec\xee\xef]${TAIL})${TAIL}|` +
  `(?:\xf0[\x90-\xbf]|\xf4[\x80-\x8f]|[\xf1-\xf3]${TAIL})${TAIL}{2}`;
// A real U+FFFD that would read as an escape is written as its three bytes.
const NOT_ASCII = new RegExp(`${MARK}(?=x${HEX})|(${UTF8})|[\x80-\xff]`, "g");
const ESCAPE = new RegExp(`${MARK}x(${HEX})`, "g");

/** Bytes as text. Two different values never give the same text. */
export function toText(data: Uint8Array): string {
  const escape = (byte: string) => `${MARK}x${byte.charCodeAt(0).toString(16)}`;
  const raw = Buffer.from(data).toString("latin1");
  const valid = raw.replace(NOT_ASCII, (found, utf8) => utf8 ?? [...found].map(escape).join(""));
  return Buffer.from(valid, "latin1").toString();
}

/** The inverse of `toText`. */
export function fromText(text: string): Uint8Array {
  if (/\p{Cs}/u.test(text)) throw new TypeError("a lone surrogate stands for no byte");
  const byte = (_: string, hex: string) => String.fromCharCode(parseInt(hex, 16));
  return Buffer.from(Buffer.from(text).toString("latin1").replace(ESCAPE, byte), "latin1");
}

/** A copy of a request with its names as bytes. Throws for a field that protobuf would drop. */
export function toWire(type: DescMessage, request: unknown): any {
  return converted(type, request, (field, value) => {
    const isText = getOption(field, is_text);
    if ((isText || field.scalar === ScalarType.STRING) && typeof value !== "string") {
      throw new TypeError(`${field.parent.name}.${field.localName} must be a string`);
    }
    if (!isText && field.scalar === ScalarType.BYTES && !(value instanceof Uint8Array)) {
      throw new TypeError(`${field.parent.name}.${field.localName} must be a Uint8Array`);
    }
    if (field.enum && typeof value !== "number") {
      throw new TypeError(`${field.parent.name}.${field.localName} must be a member of the enum ${field.enum.name}`);
    }
    return isText ? fromText(value) : value;
  });
}

/** A copy of an answer with its names as strings. */
export function fromWire(type: DescMessage, answer: unknown): any {
  return converted(type, answer, (field, value) =>
    value instanceof Uint8Array && getOption(field, is_text) ? toText(value) : value,
  );
}

function converted(type: DescMessage, message: any, scalar: (f: DescField, v: any) => unknown) {
  if (typeof message !== "object" || message === null || Array.isArray(message)) {
    throw new TypeError(`${type.name} must be an object`);
  }
  const one = (field: DescField, value: unknown): unknown =>
    field.message ? converted(field.message, value, scalar) : scalar(field, value);
  const copy = { ...message };
  for (const [key, value] of Object.entries<any>(message)) {
    if (key.startsWith("$") || value === undefined) continue;
    const member = type.members.find((member) => member.localName === key);
    if (!member) {
      const known = type.members.map((member) => member.localName).join(", ");
      throw new TypeError(`${type.name} has no field ${key} (it has ${known})`);
    } else if (member.kind === "oneof") {
      const field = member.fields.find((field) => field.localName === value?.case);
      if (field) copy[key] = { case: value.case, value: one(field, value.value) };
      else if (typeof value !== "object" || Object.values(value).some((v) => v !== undefined)) {
        const cases = member.fields.map((field) => field.localName).join(", ");
        throw new TypeError(`${type.name}.${key} must be { case, value } with a case of ${cases}`);
      }
    } else if (member.fieldKind === "list") {
      if (!Array.isArray(value)) throw new TypeError(`${type.name}.${key} must be an array`);
      copy[key] = value.map((item) => one(member, item));
    } else if (member.fieldKind === "map") {
      copy[key] = Object.fromEntries(Object.entries(value).map(([k, v]) => [k, one(member, v)]));
    } else {
      copy[key] = one(member, value);
    }
  }
  return copy;
}
