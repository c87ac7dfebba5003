import { api, ok } from '../api/client';
import type { ClusterEvent } from '../api/types';
import { dateTime, sentence } from '../format';
import { recentEvents } from '../state/live';
import { useQuery, type Query } from '../state/query';
import { useStore } from '../state/store';
import { Card, Empty, Loaded, Table } from '../ui';
import { allPages } from './paging';
import { Level, NodeLink, VmLink } from './states';

/** Less than the change stream keeps, so that no event falls between the two. */
const REFETCH_AFTER_EVENTS = 100;

type About = ['vm' | 'node', string];

/** All events, or those about one VM or node, the newest first. New ones come from the change stream. */
export function useEvents(about?: About): Query<ClusterEvent[]> {
  const recent = useStore(recentEvents);
  const filter = about ? [about.join('=')] : [];
  const page = (page_token: string) => ok(api.GET('/events', { params: { query: { filter, page_token } } }));
  const round = Math.floor((recent.at(-1)?.seq ?? 0) / REFETCH_AFTER_EVENTS);
  const query = useQuery(() => allPages(page), [filter, round], { live: false, keep: true });
  const stored = query.data?.flatMap((it) => it.items);
  const last = stored?.at(-1)?.seq ?? 0;
  const newer = recent.filter((event) => event.seq > last && (!about || event[about[0]] === about[1]));
  return { ...query, data: stored && [...stored, ...newer].reverse() };
}

export function EventTable({ events, size }: { events: ClusterEvent[]; size: number }) {
  return (
    <Table
      label="Events"
      rows={events}
      size={size}
      rowKey={(event) => event.seq}
      empty={<Empty icon="event" title="No events" />}
      columns={[
        { title: 'Level', kind: 'actions', cell: (event) => <Level level={event.level} /> },
        { title: 'Time', cell: (event) => <span class="muted">{dateTime(event.at_ms)}</span> },
        { title: 'Event', kind: 'text', cell: (event) => sentence(event.text) },
        { title: 'VM', cell: ({ vm }) => vm && <VmLink name={vm} /> },
        events.some(({ node }) => node) && { title: 'Node', cell: ({ node }) => node && <NodeLink name={node} /> },
        events.some(({ incident }) => incident) && {
          title: 'Incident',
          kind: 'number',
          cell: ({ incident }) => incident > 0 && <a href={`/incidents/${incident}`}>#{incident}</a>,
        },
        { title: 'Task', kind: 'number', cell: ({ task }) => task > 0 && <a href={`/tasks/${task}`}>#{task}</a> },
      ]}
    />
  );
}

export function EventsCard({ about }: { about: About }) {
  return (
    <Card title="Events">
      <Loaded query={useEvents(about)}>{(events) => <EventTable events={events} size={15} />}</Loaded>
    </Card>
  );
}
