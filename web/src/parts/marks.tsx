import type { Schema } from '../api/types';
import { path } from '../state/router';
import { Card, Table, Time } from '../ui';
import { Route, VmLink } from './states';

export type Mark = Schema<'UsageMark'>;

const PAGE_SIZE = 5;

export function markName({ kind }: Mark): string {
  return kind === 'failover' ? 'Failover' : 'Migration';
}

/** The marks of the charts, the newest first. It is also their legend. */
export function Marks({ marks }: { marks: Mark[] }) {
  const task = (mark: Mark) => (mark.has_task ? <a href={path`/tasks/${mark.task}`}>#{mark.task}</a> : `#${mark.task}`);
  return (
    <Card>
      <Table
        label="Migrations and failovers"
        rows={marks.toReversed()}
        size={PAGE_SIZE}
        columns={[
          { title: 'Marked in the charts', cell: (it) => <span class={`mark-${it.kind}`}>{markName(it)}</span> },
          { title: 'Time', cell: (it) => <Time ms={it.at_ms} /> },
          { title: 'VM', cell: (it) => <VmLink name={it.vm} /> },
          marks.some((it) => it.source) && {
            title: 'Nodes',
            cell: (it) => <Route from={it.source} to={it.destination} />,
          },
          { title: 'Task', cell: task, sort: (it) => it.task },
        ]}
      />
    </Card>
  );
}
