import type { Schema } from '../../api/types';
import { plural, sentence } from '../../format';
import { incidentText, incidentTitle, type Incident } from '../../parts/incidents';
import { Level } from '../../parts/states';
import { path } from '../../state/router';
import { can } from '../../state/session';
import { Button, Card, usePage } from '../../ui';
import { Remedy } from './remedy';

type Item = Schema<'Attention'>;

/** The most items that the overview's reply has. */
const ITEMS_MAX = 100;
const ROWS = 6;

function linkOf({ kind, name }: Item): string | false {
  const links: Record<string, string | false> = {
    vm: path`/vms/${name}`,
    task: /^\d+$/.test(name) ? `/tasks/${name}` : '/tasks',
    node: can('cluster.view') && path`/nodes/${name}`,
    cluster: can('cluster.view') && '/nodes',
    storage: '/storages',
    network: '/networks',
    backup: can('backup.view') && '/backups',
    site: can('dr.view') && '/sites',
    replication: can('dr.view') && '/sites',
  };
  return links[kind] ?? false;
}

function RemedyOf({ item }: { item: Item }) {
  return <Remedy action={item.action} names={item.nodes.length > 0 ? item.nodes : [item.name]} />;
}

export function ItemRow({ item }: { item: Item }) {
  const href = linkOf(item);
  return (
    <li>
      <Level level={item.level} />
      <div>
        <span class="strong">{sentence(item.text)}</span>
        <small>{sentence(item.remedy)}</small>
      </div>
      <div class="row">
        <RemedyOf item={item} />
        {href && (
          <Button small href={href}>
            View
          </Button>
        )}
      </div>
    </li>
  );
}

/** The button for what an incident's VMs wait for, which must not be folded away. */
export function AwaitedRemedy({ items }: { items: Item[] }) {
  const item = items.find((it) => it.action === 'confirm-down');
  return item ? <RemedyOf item={item} /> : null;
}

function IncidentRow({ incident, items, isCut }: { incident: Incident; items: Item[]; isCut: boolean }) {
  return (
    <li class="incident">
      <Level level={incident.level} />
      <div>
        <span class="strong">{incidentTitle(incident)}.</span> {incidentText(incident)}
        {items.length > 0 && (
          <details>
            <summary>{`${isCut ? 'At least ' : ''}${plural(items.length, 'consequence')}`}</summary>
            <ul class="list">
              {items.map((item) => (
                <ItemRow key={item.text} item={item} />
              ))}
            </ul>
          </details>
        )}
      </div>
      <div class="row">
        <AwaitedRemedy items={items} />
        <Button small href={`/incidents/${incident.id}`}>
          Timeline
        </Button>
      </div>
    </li>
  );
}

/** Each incident is one entry, and its consequences are folded under it. */
export function Attention({ summary: { incidents, attention } }: { summary: Schema<'Overview'> }) {
  const { rows, pager } = usePage(
    [
      ...incidents.map((it) => (
        <IncidentRow
          key={it.id}
          incident={it}
          items={attention.filter((item) => item.incident === it.id)}
          isCut={attention.length >= ITEMS_MAX}
        />
      )),
      ...attention.filter((item) => !item.incident).map((item) => <ItemRow key={item.text} item={item} />),
    ],
    ROWS,
  );
  if (rows.length === 0) return null;
  return (
    <Card title="Needs attention">
      <ul class="list">{rows}</ul>
      {pager}
    </Card>
  );
}
