// What the user says about the VMs of another product, and its limits.

import { ApiError } from '../../../api/error';
import type { Permission } from '../../../api/types';

export const EXTENSIONS = ['.vmx', '.conf', '.xml', '.json'];
export const FILES_MAX = 1000;
export const FILE_KIB_MAX = 256;
export const DIRECTORIES_MAX = 16;
/** How many warm imports the cluster holds at a time. */
export const WARM_MAX = 128;
/** What a node's reading of a source needs, each on the whole cluster. */
export const NEEDED: Permission[] = ['vm.create', 'volume.manage', 'host.paths'];

export interface Source {
  files: File[];
  directories: string[];
  method: 'copy' | 'warm' | 'adopt';
  storage: string;
  pool: string;
  tags: Record<string, string>;
  convert: boolean;
  keepsNicNames: boolean;
  start: boolean;
}

export const NO_SOURCE: Source = {
  files: [],
  directories: [],
  method: 'copy',
  storage: '',
  pool: '',
  tags: {},
  convert: false,
  keepsNicNames: true,
  start: false,
};

/** Throws an error that names its field. */
export function checkSource({ files, directories }: Source): void {
  if (files.length === 0) refuse('files', 'No file is chosen.', 'Choose the description of each VM.');
  checkFiles(files);
  if (directories.length === 0) refuse('directories', 'No directory is given.', 'Enter the one that holds the disks.');
  checkDirectories(directories);
}

export function checkFiles(files: File[]): void {
  if (files.length > FILES_MAX) {
    refuse('files', `${files.length} files are too many.`, `Choose at most ${FILES_MAX} at a time.`);
  }
  for (const { name, size } of files) {
    if (!EXTENSIONS.some((it) => name.toLowerCase().endsWith(it))) {
      refuse('files', `The file “${name}” does not describe a VM.`, `Choose only ${EXTENSIONS.join(', ')} files.`);
    }
    if (size > FILE_KIB_MAX * 1024) {
      refuse('files', `The file “${name}” is larger than ${FILE_KIB_MAX} KiB.`, 'Choose descriptions, not disks.');
    }
  }
}

export function checkDirectories(directories: string[]): void {
  if (directories.length > DIRECTORIES_MAX) {
    refuse('directories', `${directories.length} directories are too many.`, `Enter at most ${DIRECTORIES_MAX}.`);
  }
  for (const directory of directories) {
    if (!directory.startsWith('/')) {
      refuse('directories', `The path “${directory}” is not absolute.`, 'Begin it with a slash.');
    }
  }
}

/** A browser does not say where a file is. VMware keeps a VM's disks in a directory that is named like its `.vmx`. */
export function directoriesFor(fileName: string, directories: string[]): string[] {
  const stem = /^([^.].*)\.vmx$/i.exec(fileName)?.[1];
  if (!stem) return directories;
  const below = directories.map((it) => `${it.replace(/\/+$/, '')}/${stem}`);
  return [...directories, ...below].slice(0, DIRECTORIES_MAX);
}

export function refuse(field: keyof Source | 'networks', message: string, remedy: string): never {
  throw new ApiError('invalid_argument', message, remedy, field);
}
