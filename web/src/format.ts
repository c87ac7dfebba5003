import { withPlaces } from './places';
import { now } from './state/live';

const UNITS = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'];
export const MIB = 2 ** 20;
export const GIB = 2 ** 30;

/** At most one decimal, and none from 100 on. */
function short(value: number): string {
  return String(Number(value.toFixed(value < 100 ? 1 : 0)));
}

export function count(value: number): string {
  return value.toLocaleString('en-US');
}

/** `1 VM`, `2 VMs`. */
export function plural(value: number, one: string, many = `${one}s`): string {
  return `${count(value)} ${value === 1 ? one : many}`;
}

export function bytes(value: number): string {
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), UNITS.length - 1);
  return `${short(value / 1024 ** power)} ${UNITS[power] ?? ''}`;
}

export function rate(bytesPerSecond: number): string {
  return `${bytes(bytesPerSecond)}/s`;
}

export function percent(value: number): string {
  return `${short(value)} %`;
}

export function mib(value: number): string {
  return bytes(value * MIB);
}

export function duration(ms: number): string {
  if (ms < 1000) return `${short(ms)} ms`;
  if (ms < 59_950) return `${short(ms / 1000)} s`;
  const s = Math.round(ms / 1000);
  const pair = (large: number, unit: string, small: number, smallUnit: string) =>
    `${Math.floor(large)} ${unit}` + (small >= 1 ? ` ${Math.floor(small)} ${smallUnit}` : '');
  if (s < 3600) return pair(s / 60, 'min', s % 60, 's');
  if (s < 86_400) return pair(s / 3600, 'h', (s % 3600) / 60, 'min');
  return pair(s / 86_400, 'd', (s % 86_400) / 3600, 'h');
}

/** A duration in its largest unit. */
export function roughly(ms: number): string {
  return duration(Math.round(ms / 1000) * 1000)
    .split(' ', 2)
    .join(' ');
}

/** `5 min ago` or `in 3 d`, by the leader's clock. */
export function ago(atMs: number): string {
  const ms = now() - atMs;
  if (Math.abs(ms) < 5000) return 'just now';
  const rough = roughly(Math.abs(ms));
  return ms > 0 ? `${rough} ago` : `in ${rough}`;
}

/** The local time of day: `14:03:09`. */
export function clock(atMs: number): string {
  return new Date(atMs).toTimeString().slice(0, 8);
}

/** The local date and time: `2026-03-01 14:03:09`. */
export function dateTime(atMs: number): string {
  const local = new Date(atMs - new Date(atMs).getTimezoneOffset() * 60_000);
  return local.toISOString().slice(0, 19).replace('T', ' ');
}

/** The cluster marks commands and names with backticks. A command becomes its place in the console. */
export function quoted(text: string): string {
  return withPlaces(text).replace(/`([^`]*)`?/g, '“$1”');
}

/** Begins a text with a capital letter, unless its first word may be a name. */
export function sentence(text: string): string {
  return quoted(text).replace(/^[a-z](?=[a-z]*([ :,]|$))/, (first) => first.toUpperCase());
}

/** The items of a text that are separated by commas or white space. */
export function words(text: string): string[] {
  return text.split(/[\s,]+/).filter(Boolean);
}

/** The lines of a text that are not empty. */
export function lines(text: string): string[] {
  return text
    .split('\n')
    .map((line) => line.trim())
    .filter(Boolean);
}

/** The API writes bytes in hexadecimal. */
export function toHex(data: string | Uint8Array): string {
  const raw = typeof data === 'string' ? new TextEncoder().encode(data) : data;
  return Array.from(raw, (byte) => byte.toString(16).padStart(2, '0')).join('');
}

export function fromHex(hex: string): Uint8Array<ArrayBuffer> {
  return Uint8Array.from({ length: hex.length / 2 }, (_, index) => parseInt(hex.slice(index * 2, index * 2 + 2), 16));
}
