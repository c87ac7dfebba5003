import type { Schema } from '../api/types';
import { useQuery } from '../state/query';
import { setSearch, useSearch } from '../state/router';
import { Card, Empty, Loaded } from '../ui';

const REFRESH_MS = 10_000;
const RANGES = [
  ['hour', 'Hour'],
  ['day', 'Day'],
  ['month', 'Month'],
] as const;

type Range = (typeof RANGES)[number][0];

/** The charts of a VM or a node. Their range is in the address. */
export function Usage({ load }: { load: (query: { range: Range }) => Promise<Schema<'UsageHistory'>> }) {
  const wanted = useSearch().get('range');
  const [range] = RANGES.find(([name]) => name === wanted) ?? RANGES[0];
  const query = useQuery(() => Promise.all([load({ range }), import('./charts')]), [range], {
    live: false,
    everyMs: REFRESH_MS,
    keep: true,
  });
  return (
    <section class="stack" aria-label="Load" aria-busy={query.loading}>
      <div class="toolbar">
        <h2>Load</h2>
        <div class="ranges push" role="group" aria-label="Range">
          {RANGES.map(([name, label]) => (
            <button
              key={name}
              type="button"
              class="button plain small"
              aria-pressed={name === range}
              onClick={() => setSearch({ range: name })}
            >
              {label}
            </button>
          ))}
        </div>
      </div>
      <Loaded query={query}>
        {([history, { Charts }]) =>
          history.samples.length + history.marks.length > 0 ? (
            <Charts history={history} />
          ) : (
            <Card>
              <Empty icon="task" title={`No measurements in the last ${range}`}>
                VMs and nodes are measured every few seconds while they run.
              </Empty>
            </Card>
          )
        }
      </Loaded>
    </section>
  );
}
