import { readdirSync, readFileSync } from 'node:fs';

export function read(file: string): string {
  return readFileSync(file, 'utf8');
}

/** The files below a directory whose names match, each with its text. */
export function sources(directory: string, pattern: RegExp): [name: string, text: string][] {
  const names = readdirSync(directory, { recursive: true, encoding: 'utf8' }).filter((it) => pattern.test(it));
  return names.map((name) => [name, read(`${directory}/${name}`)]);
}
