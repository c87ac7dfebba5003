// The cluster's remedies name commands of `bell`. This table says where the console does the same.

/**
 * By the command's words and options, without their values. In a place, `{the VM}` stands for the name that follows the
 * command, and is shown as it is if there is none. `$` stands for the command's last value.
 *
 * `null` marks what the console cannot do, so that the text keeps its command.
 */
export const PLACES: Record<string, string | null> = {
  'audit list': 'Audit log',

  'backup copy': 'Backups › Repositories › {the repository} › Copy backups',
  'backup create': 'VMs › {the VM} › More › Back up',
  'backup export': null,
  'backup files list': 'Backups › Backups › Browse files',
  'backup list': 'Backups › Backups',
  'backup list --repo': 'Backups › Repositories › {the repository}',
  'backup policy delete': 'Backups › Policies › {the policy} › Delete',
  'backup policy list': 'Backups › Policies',
  'backup policy show': 'Backups › Policies',
  'backup prune --repo --release-pins-of': 'Backups › Repositories › {the repository} › Prune › Release pins of: $',
  'backup repo add': 'Backups › Repositories › Add repository',
  'backup repo add --id': null,
  'backup repo list': 'Backups › Repositories',
  'backup repo remove': 'Backups › Repositories › {the repository} › Remove',
  'backup status': 'Backups › Status',
  'backup test': 'Backups › Backups › Test restore',
  'backup verify': 'Backups › Repositories › {the repository} › Verify',
  'backup verify --repo': 'Backups › Repositories › {the repository} › Verify',

  'certificate list': 'Access › Certificates',
  'certificate revoke': 'Access › Certificates › Revoke',

  'cluster backup': 'Cluster › Configuration backup › Back up now',
  'cluster confirm-access': 'Cluster › Suspended access › Confirm all',
  // The console confirms all or nothing.
  'cluster confirm-access --certificate': null,
  'cluster confirm-access --directory': null,
  'cluster confirm-access --token': null,
  'cluster confirm-access --user': null,
  'cluster ha off': 'Cluster › Turn HA off',
  'cluster ha on': 'Turn HA on',
  'cluster ha on --vm': 'Turn HA on › {the VM}',
  'cluster init': null,
  'cluster join-token': 'Nodes › Add host',
  'cluster join-token --help': 'Nodes › Add host',
  'cluster join-token --role': 'Nodes › Add host › Role: $',
  'cluster recovery-key': 'Cluster › Configuration backup',
  'cluster recovery-key --replace': 'Cluster › Configuration backup',
  'cluster recovery-key --replace --from-file': 'Cluster › Configuration backup',
  'cluster remove-controller': 'Nodes › Controllers › {the controller} › Remove',
  'cluster restore': null,
  'cluster rotate-ca': 'Cluster › Rotate',
  'cluster rotate-ca --finish': 'Cluster › Finish rotation',
  'cluster rotate-ca --help': 'Cluster › Rotate',
  'cluster rotate-ca --status': 'Cluster',
  'cluster set --enforce-rules': 'Cluster › Placement › Migrate VMs that break a hard rule',
  'cluster set --migration-network': 'Cluster › Live migration › Migration network',
  'cluster set --reserve-domain': 'Cluster › Failover reserve',
  'cluster set --reserve-nodes': 'Cluster › Failover reserve',
  'cluster start': 'Start the cluster',
  'cluster status': 'Nodes',
  'cluster validate': 'Nodes › Validate cluster',
  'cluster validate --live': 'Nodes › Test with a guest',
  'context refresh': null,

  'directory list': 'Access › Directories',
  'directory remove': 'Access › Directories › {the directory} › Remove',
  'directory test': 'Access › Directories › {the directory} › Test',

  'disk delete': 'Storage › Managed disks › {the disk} › Delete',
  'disk export-key': 'Storage › Managed disks › {the disk} › Export the key',
  'disk import': null,
  'disk import --name': null,
  'disk keys': 'Storage › Check disk keys',
  'disk list': 'Storage › Managed disks',

  'dr confirm': 'Sites › {the replication} › Confirm',
  'dr failover': 'Sites › {the replication} › Fail over',
  'dr failover --no-start': null,
  'dr plan list': 'Recovery plans',
  'dr switchover': 'Sites › {the replication} › Switch over',
  'dr tests': 'Recovery plans',

  'event list': 'Events',
  'explain vm': 'VMs › {the VM} › Placement',
  'image import': 'Images › Import image',
  'image import --with': null,
  'image list': 'Images',
  'incident list': 'Incidents',
  'incident show': 'Incidents › {the incident}',
  join: null,
  login: null,

  'network create': 'Networks › Create network',
  'network delete': 'Networks › {the network} › Delete',
  'network list': 'Networks',
  'network show': 'Networks › {the network}',

  'node confirm-down': 'Nodes › {the node} › Confirm down',
  'node drain': 'Nodes › {the node} › Drain',
  'node list': 'Nodes',
  'node remove': 'Nodes › {the node} › Remove',
  'node resume': 'Nodes › {the node} › Resume',
  'node set': 'Nodes › {the node} › Set location',
  'node set --rack': 'Nodes › {the node} › Set location',
  'node set --site': 'Nodes › {the node} › Set location',
  'node set-address': null,
  'node show': 'Nodes › {the node}',
  'node unquarantine': 'Nodes › {the node} › End quarantine',

  'notify list': 'Notifications',
  'notify test': 'Notifications › {the target} › Send a test',

  'pool add': 'VMs › the VM › More › Set pool',
  'pool list': 'Access › Pools',
  'pool remove': 'VMs › the VM › More › Set pool',
  'pool set': 'Access › Pools › {the pool} › Edit',
  'pool show': 'Access › Pools',
  protection: 'VMs › {the VM} › Protection',

  'replication disable': 'Sites › {the replication} › Disable',
  'replication disable --force': 'Sites › {the replication} › Disable › Remove this site',
  'replication disable --force --site-lost': null,
  'replication points': 'Sites › {the replication}',
  'replication points --delete': 'Sites › {the replication} › the point › Delete',
  'replication resume': 'Sites › {the replication} › Resume',
  'replication set': 'Sites › {the replication} › Edit',
  'replication set --no-witness': 'Sites › {the replication} › Edit › Witness: None',
  'replication set --require-backups': 'Sites › {the replication} › Edit › Require backups at both sites: $',
  'replication status': 'Sites › {the replication}',

  'role create': 'Access › Roles › Create role',
  'role grant': 'Access › Grants › Grant a role',
  'role grants': 'Access › Grants',
  'role list': 'Access › Roles',
  'role permissions': 'Access › Roles',
  'role revoke': 'Access › Grants › Remove',

  '--context site set --map-network': 'Sites, at the recovery site › this site › Edit › Network mapping: $',
  '--context site set --map-storage': 'Sites, at the recovery site › this site › Edit › Storage mapping: $',
  'site invite': 'Sites › Invite a site',
  'site list': 'Sites',
  'site pair': 'Sites › Accept an invitation',
  'site remove': 'Sites › {the site} › Unpair',
  'site set --map-network': 'Sites › {the site} › Edit › Network mapping: $',
  'site set --only-mapped-networks': 'Sites › {the site} › Edit › Its VMs get only mapped networks',
  'site set --quota': 'Sites › {the site} › Edit › Its quota here',
  'site show': 'Sites',

  'storage add': 'Storage › SAN LUNs',
  'storage ceph --help': 'Storage › Ceph',
  'storage ceph add-disk': 'Storage › Ceph › Add to Ceph',
  'storage ceph disks': 'Storage › Ceph',
  'storage ceph remove-disk': 'Storage › Ceph › Replace or remove',
  'storage ceph remove-disk --all': 'Storage › Ceph › Replace or remove › Remove all disks',
  'storage ceph replace-disk': 'Storage › Ceph › Replace or remove',
  'storage ceph status': 'Storage › Ceph',
  'storage list': 'Storage',
  'storage luns': 'Storage › SAN LUNs',
  'storage remove': null,
  'storage show': 'Storage › {the storage}',

  'task cancel': 'Tasks › {the task} › Cancel task',
  'task list': 'Tasks',
  'task list --all': 'Tasks',
  'task show': 'Tasks › {the task}',
  'task wait': 'Tasks › {the task}',

  'token create': 'Account › Create token',
  'token create --role': 'Account › Create token › Role: $',
  'token list': 'Access › API tokens',
  'token revoke': 'Access › API tokens › {the token} › Revoke',
  'user create --role': 'Access › Users › Create user › Role: $',
  'user list': 'Access › Users',
  'user set --enable': 'Access › Users › {the user} › Enable',
  'user totp': 'Account › Security',
  whoami: 'Account',

  'vm cdrom eject': 'VMs › {the VM} › Hardware › Eject',
  'vm cdrom eject --drive': 'VMs › {the VM} › Hardware › Eject',
  'vm cdrom insert': 'VMs › {the VM} › Hardware › Insert CD',
  'vm checkpoint delete': 'VMs › {the VM} › Checkpoints › $ › Delete',
  'vm checkpoint list': 'VMs › {the VM} › Checkpoints',
  'vm checkpoint restore': 'VMs › {the VM} › Checkpoints › $ › Revert',
  'vm checkpoint restore --stop': 'VMs › {the VM} › Checkpoints › $ › Revert',
  'vm console': 'VMs › {the VM} › Console',
  'vm create': 'VMs › Create VM',
  'vm cutover': 'VMs › Warm imports › Cut over',
  'vm cutover --list': 'VMs › Warm imports',
  'vm delete --delete-disks': 'VMs › {the VM} › More › Delete › Also delete',
  'vm discard': 'VMs › {the VM} › More › Discard state',
  'vm disk accept': 'VMs › {the VM} › Hardware › the disk › Accept the replaced file',
  'vm disk add': 'VMs › {the VM} › Hardware › Add disk',
  'vm disk move': 'VMs › {the VM} › Hardware › the disk › Move or encrypt',
  'vm disk move --all --encrypt': 'VMs › {the VM} › Hardware › each disk › Move or encrypt',
  'vm disk remove': 'VMs › {the VM} › Hardware › the disk › Detach',
  'vm disk set': null,
  'vm export --delete': 'Storage › Exports › $ › Delete',
  'vm firewall': null,
  'vm import': 'VMs › Import VM',
  'vm list': 'VMs',
  'vm list --pool': 'VMs › Pool: $',
  'vm log': 'VMs › {the VM} › Console',
  'vm migrate': 'VMs › {the VM} › Migrate',
  'vm migrate --to': 'VMs › {the VM} › Migrate',
  'vm nic add': 'VMs › {the VM} › Hardware › Add NIC',
  'vm nic remove': 'VMs › {the VM} › Hardware › the NIC › Remove',
  'vm nic set': null,
  'vm pause': 'VMs › {the VM} › More › Pause',
  'vm quarantine': 'VMs › {the VM} › Protection › Quarantine',
  'vm quarantine --release': 'VMs › {the VM} › Protection › End quarantine',
  'vm restore': 'VMs › {the VM} › Restore',
  'vm resume': 'VMs › {the VM} › Resume',
  'vm send-keys --help': null,
  'vm set': 'VMs › {the VM} › Placement or Hardware',
  'vm set --affinity': null,
  'vm set --arbiter': null,
  'vm set --display': 'VMs › {the VM} › Hardware › Edit machine › Display: $',
  'vm set --firmware --tpm': 'VMs › {the VM} › Hardware › Edit machine › BIOS, without a TPM',
  'vm set --machine': 'VMs › {the VM} › Hardware › Edit machine › Type: $',
  'vm set --machine --display': 'VMs › {the VM} › Hardware › Edit machine › Type and Display',
  'vm set --memory': 'VMs › {the VM} › Hardware › CPU and memory',
  'vm set --owner': 'VMs › {the VM} › Placement › Possible nodes: $',
  'vm set --owner --prefer': 'VMs › {the VM} › Placement › Possible nodes and Preferred nodes',
  'vm set --pre-copy': 'VMs › {the VM} › Placement › If pre-copy lags: Accept a longer downtime',
  'vm set --prefer': 'VMs › {the VM} › Placement › Preferred nodes: $',
  'vm set --secure-boot': 'VMs › {the VM} › Hardware › Edit machine › Secure Boot',
  'vm set --smbios-uuid': 'VMs › {the VM} › Hardware › Other settings › SMBIOS UUID: $',
  'vm set --vcpus': 'VMs › {the VM} › Hardware › CPU and memory',
  'vm show': 'VMs › {the VM}',
  'vm shutdown': 'VMs › {the VM} › Shut down',
  'vm start': 'VMs › {the VM} › Start',
  'vm stop': 'VMs › {the VM} › More › Power off',
  'vm unprotect': 'VMs › {the VM} › Fault tolerance › Standby: Off',
  'vm vnc': 'VMs › {the VM} › Screen',
};

/** What a message writes where it means no particular thing. */
const ANY_NAME = ['NAME', 'NODE', 'VM'];
/** These options name the command's subject. */
const SUBJECT_OPTIONS = ['--repo', '--vm'];
const COMMAND_WORDS_MAX = 3;

export interface Command {
  /** Its key in `PLACES`. */
  key: string;
  subject: string | undefined;
  lastValue: string;
}

/** Reads what follows `bell` in a command line. Undefined if `PLACES` lacks it. */
export function parseCommand(line: string): Command | undefined {
  const words = line.split(' ');
  const prefix = words[0] === '--context' ? words.splice(0, 2).slice(0, 1) : [];
  const isOption = (word: string) => word.startsWith('--');
  const options = words.filter(isOption).map((word) => word.replace(/=.*/, ''));
  for (let length = COMMAND_WORDS_MAX; length > 0; length--) {
    const key = [...prefix, ...words.slice(0, length), ...options].join(' ');
    if (!Object.hasOwn(PLACES, key)) continue;
    const [first = '', second] = words.slice(length);
    const named = SUBJECT_OPTIONS.includes(first) ? second : first;
    const isName = named && !isOption(named) && !ANY_NAME.includes(named);
    return { key, subject: isName ? named : undefined, lastValue: words.findLast((it) => !isOption(it)) ?? '' };
  }
  return undefined;
}

function placeOf(line: string): string | undefined {
  const command = parseCommand(line);
  if (!command) return undefined;
  const fill = (_: string, anyone: string | undefined) => (anyone ? (command.subject ?? anyone) : command.lastValue);
  return PLACES[command.key]?.replace(/\{(.*?)\}|\$/g, fill);
}

/** Replaces each command of `bell` in a text by its place in the console, if it has one. */
export function withPlaces(text: string): string {
  return text.replace(/(?:\b([Rr]un) )?`bell ([^`]+)`/g, (whole, run: string | undefined, line: string) => {
    const place = placeOf(line);
    if (!place) return whole;
    const verb = run === 'Run' ? 'Use ' : 'use ';
    return `${run ? verb : ''}\`${place}\``;
  });
}
