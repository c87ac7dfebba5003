// What the user says about a cutover, and what follows from it for each warm import.

import type { Schema } from '../../api/types';
import { bytes, lines, plural } from '../../format';
import { planBlockers, type Blocker, type Planned } from '../vms/import/candidates';
import { checkDirectories, checkFiles, refuse } from '../vms/import/source';

export type WarmImport = Schema<'WarmImport'>;

export interface Options {
  files: File[];
  directories: string[];
  compare: boolean;
  /** The flag of `bell`; empty for the choice of each import. */
  drivers: '' | 'convert' | 'no-convert';
  networks: Record<string, string>;
  start: boolean;
}

export interface Cutover extends Planned {
  copy: WarmImport;
  /** The source's present description. */
  file: File;
}

export const NO_OPTIONS: Options = {
  files: [],
  directories: [],
  compare: false,
  drivers: '',
  networks: {},
  start: false,
};

export const MAPPINGS_LABEL = 'Changed network mappings';

export function nameOf({ name }: WarmImport): string {
  return name;
}

export function subject(imports: WarmImport[]): string {
  return imports.length === 1 && imports[0] ? imports[0].name : plural(imports.length, 'VM');
}

/** Reads lines of `FROM=TO`. Throws an error that names its field. */
export function mappingsOf(text: string): Record<string, string> {
  const mappings = new Map<string, string>();
  for (const line of lines(text)) {
    const at = line.lastIndexOf('=');
    const [from, to] = [line.slice(0, Math.max(at, 0)).trim(), line.slice(at + 1).trim()];
    if (!from || !to) refuse('networks', `“${line}” is no mapping.`, 'Write it as FROM=TO.');
    if (mappings.has(from) && mappings.get(from) !== to) {
      refuse('networks', `“${from}” is mapped twice.`, 'Keep one, or tell its VLANs apart as NAME.VLAN.');
    }
    mappings.set(from, to);
  }
  return Object.fromEntries(mappings);
}

/** The mapped networks that no NIC of these VMs is on. */
export function unusedMappings(networks: Options['networks'], cutovers: Planned[]): string[] {
  const used = new Set<string>();
  for (const { plan } of cutovers) {
    // A VM without a plan may be on any network.
    if (!plan?.source) return [];
    for (const { network, vlan } of plan.source.nics) {
      used.add(network.toLowerCase());
      used.add(`${network.toLowerCase()}.${vlan}`);
    }
  }
  return Object.keys(networks).filter((it) => !used.has(it.toLowerCase()));
}

/** Its blockers, with the dialog's field in place of `--map-network`. */
export function cutoverBlockers(cutover: Planned): Blocker[] {
  return planBlockers(cutover).map((blocker) => {
    const [, message, word] = /^(.*); [^;`]*`--map-network (.*)=NETWORK`$/.exec(blocker.message) ?? [];
    if (!message || !word) return blocker;
    const from = word.replace(/^'(.*)'$/, '$1').replaceAll("'\\''", "'");
    return { message, remedy: `Go back, and add “${from}=NETWORK” to “${MAPPINGS_LABEL}”.` };
  });
}

/** Whether only `bell` can read its source. */
export function needsBell(copy: WarmImport, directories: string[]): boolean {
  return copy.is_uploaded && directories.length === 0;
}

/** The cutovers that a node can do, each with its description. Throws an error that names its field. */
export function cutoversOf(imports: WarmImport[], { files, directories }: Options): Cutover[] {
  checkFiles(files);
  checkDirectories(directories);
  const copies = imports.filter((it) => !needsBell(it, directories));
  if (copies.length === 0) {
    refuse('directories', 'No node has read these disks.', 'Run the command above, or enter their directories.');
  }
  const [only] = files;
  const isPair = imports.length === 1 && files.length === 1;
  return copies.map((copy) => ({ copy, file: isPair && only ? only : descriptionOf(copy, files) }));
}

function descriptionOf({ name, product, file_name }: WarmImport, files: File[]): File {
  const [file, twin] = files.filter((it) => it.name === file_name);
  if (twin) {
    const remedy = 'Choose only the newer one. If they describe two VMs, cut those over one by one.';
    refuse('files', `Two files are named “${file_name}”.`, remedy);
  }
  if (file) return file;
  const how = product === 'hyperv' ? 'run Export-BellwetherVm.ps1 again' : 'fetch that file again';
  refuse(
    'files',
    `The present description of ${name}, “${file_name}”, is not chosen.`,
    `Shut the VM down, and ${how}.`,
  );
}

/** The command for each host from which `bell` has uploaded some of these copies. */
export function bellCommands(imports: WarmImport[], options: Omit<Options, 'directories'>): Map<string, string> {
  const commands = new Map<string, string>();
  for (const { name, origin } of imports) {
    const host = origin?.host || 'the host of the source';
    commands.set(host, `${commands.get(host) ?? 'bell vm cutover'} ${name}`);
  }
  const flags = (['compare', 'start'] as const).filter((it) => options[it]).map((it) => ` --${it}`);
  if (options.drivers) flags.push(` --${options.drivers}`);
  for (const pair of Object.entries(options.networks)) {
    flags.push(` --map-network='${pair.join('=').replaceAll("'", "'\\''")}'`);
  }
  for (const [host, command] of commands) commands.set(host, command + flags.join(''));
  return commands;
}

/** How a disk's changes are found, as a phrase. */
export function describeChanges({ method, bytes: size, why }: Schema<'DiskChanges'>): string {
  if (method === 'unchanged') return 'unchanged';
  if (method === 'compare') return `${bytes(size)} to compare${why && `, because ${why}`}`;
  return `${bytes(size)} from ${method === 'bitmap' ? 'a dirty bitmap' : 'a differencing disk'}`;
}
