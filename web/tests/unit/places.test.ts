import assert from 'node:assert/strict';
import { test } from 'node:test';
import { parseCommand, PLACES, withPlaces } from '../../src/places';
import { sources } from './sources';

/** The programs and libraries whose messages can reach the console. */
const CLUSTER = ['../controller', '../crates', '../hypervisor', '../node-agent'];

/** What a message can say whose command or options are put together when it is written. `{}` is such a part. */
const COMPOSED: Record<string, string[]> = {
  '{} list': ['disk list', 'image list', 'network list', 'storage list', 'pool list'],
  '{} revoke': ['certificate revoke', 'token revoke'],
  'cluster confirm-access --{} {}': ['user', 'token', 'directory', 'certificate'].map(
    (it) => `cluster confirm-access --${it} a`,
  ),
  'cluster set --reserve-{}': ['cluster set --reserve-nodes', 'cluster set --reserve-domain'],
  'node set NAME --{} LABEL': ['node set NAME --site LABEL', 'node set NAME --rack LABEL'],
  'node set-address NEW_IP{}': ['node set-address NEW_IP'],
  'replication disable {} --force{}': ['replication disable a --force', 'replication disable a --force --site-lost'],
  'vm {} {}': ['vm start a', 'vm restore a'],
  'vm cdrom eject {}{}': ['vm cdrom eject a', 'vm cdrom eject a --drive 2'],
  'vm migrate {}{}': ['vm migrate a', 'vm migrate a --to NODE'],
  'vm set {}{}': ['vm set a --owner b', 'vm set a --prefer b', 'vm set a --owner b --prefer b'],
};

/** The command lines in the strings of the Rust source, without `bell`. */
function namedCommands(): string[] {
  const found = new Set<string>();
  for (const [name, text] of CLUSTER.flatMap((it) => sources(it, /\.rs$/))) {
    if (/\b(tests|examples|benches)(\/|\.rs$)/.test(name)) continue;
    const [code = ''] = text.split(/#\[cfg\(test\)\]\nmod \w+ \{/);
    const strings = code.replace(/^\s*\/\/.*/gm, '').replace(/\\\n\s*/g, '');
    for (const [, line = ''] of strings.matchAll(/[`"]bell ([^`"]*)/g)) found.add(line.replace(/\{[^}]*\}/g, '{}'));
  }
  return [...found].flatMap((it) => COMPOSED[it] ?? [it]);
}

void test('every command that a message names has a place in the console, or is listed as having none', () => {
  const lines = namedCommands();
  const isComposed = (line: string) => line.includes('{}{}');
  assert.deepEqual(
    lines.filter((it) => isComposed(it) || !parseCommand(it)),
    [],
    'add these to PLACES or COMPOSED',
  );
});

void test('the table has no command that no message names', () => {
  const used = new Set(namedCommands().map((it) => parseCommand(it)?.key));
  assert.deepEqual(
    Object.keys(PLACES).filter((it) => !used.has(it)),
    [],
  );
});

void test('every step of a place is a label in the console', () => {
  const code = sources('src', /\.tsx$/)
    .map(([, text]) => text)
    .join();
  const steps = Object.values(PLACES).flatMap((it) => it?.split(' › ') ?? []);
  // The others name a thing, or describe a choice.
  const labels = steps
    .map((it) => it.replace(/[:,].*/, ''))
    .filter((it) => /^[A-Z]/.test(it) && !/ (and|or) [A-Z]/.test(it));
  const fromCluster = ['SMBIOS UUID'];
  assert.deepEqual(
    [...new Set(labels)].filter((it) => !code.includes(it)),
    fromCluster,
  );
});

void test('a remedy names the place, with the name and the value from its command', () => {
  for (const [remedy, shown] of [
    ['stop it first with `bell vm stop web-1`', 'stop it first with `VMs › web-1 › More › Power off`'],
    ['Run `bell node resume NODE`.', 'Use `Nodes › the node › Resume`.'],
    ['then run `bell backup verify --repo nas`', 'then use `Backups › Repositories › nas › Verify`'],
    ['`bell vm checkpoint restore db friday --stop`', '`VMs › db › Checkpoints › friday › Revert`'],
    ['see `bell disk list` and `bell image list`', 'see `Storage › Managed disks` and `Images`'],
    ['`bell vm show $&`', '`VMs › $&`'],
  ] as const)
    assert.equal(withPlaces(remedy), shown);
});

void test('a command stays if the console cannot do all of it', () => {
  for (const line of ['vm set db --arbiter lease', 'vm start db --from-a-newer-release', 'constructor'])
    assert.equal(withPlaces(`run \`bell ${line}\``), `run \`bell ${line}\``);
});
