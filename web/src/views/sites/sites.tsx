import { useState } from 'preact/hooks';
import { api, ok } from '../../api/client';
import type { Schema } from '../../api/types';
import { bytes, dateTime, duration, GIB, MIB, sentence, words } from '../../format';
import { can, hasVersion } from '../../state/session';
import {
  Badge,
  Checkbox,
  FormDialog,
  Group,
  Meter,
  NumberField,
  Table,
  TextArea,
  TextField,
  Time,
  useForm,
} from '../../ui';
import { confirmItem, dialogItem, rowMenu } from '../shared/actions';
import { formatPairs, parsePairs } from '../shared/fields';
import { showSecret } from '../shared/secret';

type Site = Schema<'Site'>;

const QUOTA_HINT = 'The most space that its replicas may take at this site.';

export function SiteTable({ sites }: { sites: Site[] }) {
  const actions = (site: Site) =>
    !can('dr.manage')
      ? []
      : [
          dialogItem('Edit', 'edit', <EditSite site={site} />),
          confirmItem({
            action: 'Unpair',
            subject: `site ${site.name}`,
            consequence:
              'The clusters stop trusting each other, and need a new invitation to pair again. A site that a replication uses cannot be unpaired.',
            run: () => api.DELETE('/sites/{name}', { params: { path: { name: site.name } } }),
          }),
        ];
  const space = ({ name, used_bytes, quota_bytes }: Site) =>
    quota_bytes > 0 ? (
      <Meter
        label={`Quota of ${name}`}
        value={used_bytes}
        max={quota_bytes}
        text={`${bytes(used_bytes)} of ${bytes(quota_bytes)}`}
      />
    ) : (
      bytes(used_bytes)
    );
  return (
    <Table
      label="Paired sites"
      rows={sites}
      rowKey={(it) => it.name}
      columns={[
        { title: 'Name', cell: (it) => <span class="strong">{it.name}</span> },
        { title: 'Link', kind: 'text', cell: (it) => <Reachability site={it} /> },
        { title: 'Round trip', kind: 'number', cell: (it) => it.reachable && duration(it.round_trip_us / 1000) },
        { title: 'Outgoing', kind: 'number', cell: (it) => it.outgoing.length },
        { title: 'Incoming', kind: 'number', cell: (it) => it.incoming.length },
        { title: 'Its replicas here', cell: space },
        { title: 'Addresses', kind: 'text', cell: (it) => <span class="mono">{it.addresses.join(', ')}</span> },
        rowMenu((it: Site) => it.name, actions),
      ]}
    />
  );
}

function Reachability({ site }: { site: Site }) {
  if (site.reachable) return <Badge tone="ok">Reachable</Badge>;
  return (
    <>
      <Badge tone="error">Unreachable</Badge>
      <small>
        Last answer: <Time ms={site.heard_ms} />. {sentence(site.problem)}
      </small>
    </>
  );
}

/** What both sides of a pairing choose. */
function usePairing() {
  const { values, bind } = useForm({ name: '', addresses: '', gib: 0, onlyMapped: hasVersion(4) });
  const fields = (
    <>
      <div class="fields">
        <TextField label="Name of the other site" placeholder="Its cluster's name" {...bind('name')} />
        <NumberField
          label="Its quota here (GiB)"
          hint={QUOTA_HINT}
          placeholder="No limit"
          {...bind('gib')}
          field="quota_bytes"
        />
      </div>
      <TextField
        label="Addresses of this site"
        placeholder="The controllers' own"
        hint="HOST:PORT, separated by commas. Needed only behind NAT or a load balancer."
        {...bind('addresses')}
      />
      <Checkbox
        label="Its VMs get only mapped networks"
        hint="Edit the site after pairing to map them. Otherwise its VMs can join any network here."
        {...bind('onlyMapped')}
        field="only_mapped_networks"
      />
    </>
  );
  const body = {
    name: values.name,
    addresses: words(values.addresses),
    quota_bytes: values.gib * GIB,
    only_mapped_networks: values.onlyMapped,
  };
  return { fields, body };
}

export function Invite() {
  const { fields, body } = usePairing();
  const invite = async () => {
    const { token, expires_ms } = await ok(api.POST('/site-invitations', { body }));
    showSecret(
      'Invitation',
      'Invitation',
      token,
      `At the other cluster, open Sites and choose "Accept an invitation". It works once, until ${dateTime(expires_ms)}.`,
    );
  };
  return (
    <FormDialog title="Invite a site" action="Create invitation" onSubmit={invite}>
      <p>Whoever has the invitation can pair a cluster with this one, and store replicas here.</p>
      {fields}
    </FormDialog>
  );
}

export function Pair() {
  const { fields, body } = usePairing();
  const [token, setToken] = useState('');
  return (
    <FormDialog
      title="Accept an invitation"
      action="Pair"
      onSubmit={() => api.POST('/sites', { body: { ...body, token: token.trim() } })}
    >
      <TextArea
        label="Invitation"
        required
        hint='From "Invite a site" at the other cluster.'
        field="token"
        value={token}
        onChange={setToken}
      />
      {fields}
    </FormDialog>
  );
}

/** An empty value removes a mapping. */
function changedMapping(old: Record<string, string>, text: string): Record<string, string> {
  return { ...Object.fromEntries(Object.keys(old).map((key) => [key, ''])), ...parsePairs(text) };
}

function EditSite({ site }: { site: Site }) {
  const { values, bind } = useForm({
    addresses: site.addresses.join(', '),
    gib: site.quota_bytes / GIB,
    mibPerS: site.bytes_per_s / MIB,
    storages: formatPairs(site.storages),
    networks: formatPairs(site.networks),
    onlyMapped: site.only_mapped_networks,
  });
  const save = () =>
    api.PATCH('/sites/{name}', {
      params: { path: { name: site.name } },
      body: {
        addresses: values.addresses === site.addresses.join(', ') ? [] : words(values.addresses),
        quota_bytes: Math.round(values.gib * GIB),
        bytes_per_s: Math.round(values.mibPerS * MIB),
        storages: changedMapping(site.storages, values.storages),
        networks: changedMapping(site.networks, values.networks),
        only_mapped_networks: values.onlyMapped,
      },
    });
  return (
    <FormDialog title={`Edit site ${site.name}`} action="Save" onSubmit={save}>
      <Group title="Link to it">
        <TextField
          label="Its addresses"
          required
          hint="HOST:PORT of its controllers, separated by commas."
          {...bind('addresses')}
        />
        <NumberField
          label="Bandwidth to it (MiB/s)"
          hint="For all replications to that site together."
          step="any"
          placeholder="No limit"
          {...bind('mibPerS')}
          field="bytes_per_s"
        />
      </Group>
      <Group title="Its replicas at this site">
        <NumberField
          label="Its quota here (GiB)"
          hint={QUOTA_HINT}
          step="any"
          placeholder="No limit"
          {...bind('gib')}
          field="quota_bytes"
        />
        <div class="fields">
          <TextArea
            label="Storage mapping"
            hint="Where its disks are stored: THEIRS=OURS, one on each line."
            {...bind('storages')}
          />
          <TextArea
            label="Network mapping"
            hint="Which network its VMs join: THEIRS=OURS, one on each line."
            {...bind('networks')}
          />
        </div>
        <Checkbox
          label="Its VMs get only mapped networks"
          hint="Otherwise they join the network of the same name here."
          {...bind('onlyMapped')}
          field="only_mapped_networks"
        />
      </Group>
    </FormDialog>
  );
}
