import type { ClusterEvent } from '../../api/types';
import { EventTable, useEvents } from '../../parts/events';
import { matchesAll } from '../../search';
import { setSearch, useSearch } from '../../state/router';
import { Card, Loaded, Page, SearchField, Select } from '../../ui';

const LEVELS = [
  ['', 'All levels'],
  ['warn', 'Warnings and errors'],
  ['error', 'Errors'],
] as const;

export default function Events() {
  const search = useSearch();
  const text = search.get('search') ?? '';
  const level = search.get('level') ?? '';
  const matches = (event: ClusterEvent) =>
    (!level || event.level === level || event.level === 'error') && matchesAll(text, event.text, event.vm, event.node);
  return (
    <Page title="Events" description="What the cluster has noticed and done.">
      <div class="toolbar">
        <SearchField label="Search events" value={text} onChange={(value) => setSearch({ search: value })} />
        <Select label="Level" options={LEVELS} value={level} onChange={(value) => setSearch({ level: value })} />
      </div>
      <Card>
        <Loaded query={useEvents()}>
          {(events) => <EventTable key={text + level} events={events.filter(matches)} size={50} />}
        </Loaded>
      </Card>
    </Page>
  );
}
