import type { Schema } from '../api/types';
import { useQuery } from '../state/query';
import { Card, Empty, Loaded } from '../ui';

const REFRESH_MS = 10_000;

/** The charts of a VM or a node. */
export function Usage({ load }: { load: () => Promise<Schema<'UsageHistory'>> }) {
  const query = useQuery(() => Promise.all([load(), import('./charts')]), [], { live: false, everyMs: REFRESH_MS });
  return (
    <Loaded query={query}>
      {([{ samples }, { Charts }]) =>
        samples.length > 1 ? (
          <Charts samples={samples} />
        ) : (
          <Card>
            <Empty icon="task" title="No measurements yet">
              Charts cover up to an hour of running time. They begin again when the leader changes.
            </Empty>
          </Card>
        )
      }
    </Loaded>
  );
}
