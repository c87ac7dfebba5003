import { api, ok } from '../../api/client';
import type { Schema } from '../../api/types';
import { quoted, sentence } from '../../format';
import { useQuery } from '../../state/query';
import { toastWarnings } from '../../state/toasts';
import { startWork } from '../../state/work';
import { Badge, Dialog, FormDialog, Loaded, Loading, openDialog, Table, type Tone } from '../../ui';

/** The worst first. */
const VERDICTS: Record<string, Tone> = { failed: 'error', warning: 'warn', ok: 'ok', off: 'neutral' };

/** One finding for all hosts that have the same. */
function byProblem(items: Schema<'Finding'>[]) {
  const all = new Map<string, Schema<'Finding'>>();
  for (const item of items) {
    const key = [item.verdict, item.check, item.text].join();
    all.set(key, { ...item, node: [all.get(key)?.node, item.node].filter(Boolean).join(', ') });
  }
  return [...all.values()];
}

function Findings({ items }: { items: Schema<'Finding'>[] }) {
  const rank = ({ verdict }: { verdict: string }) => Object.keys(VERDICTS).indexOf(verdict);
  return (
    <Table
      label="Findings"
      rows={byProblem(items).sort((a, b) => rank(a) - rank(b))}
      columns={[
        {
          title: 'Result',
          cell: ({ verdict }) => <Badge tone={VERDICTS[verdict]}>{verdict === 'ok' ? 'OK' : sentence(verdict)}</Badge>,
        },
        { title: 'Hosts', kind: 'text', cell: (it) => it.node },
        { title: 'Check', cell: (it) => it.check },
        { title: 'Details', kind: 'text', cell: (it) => quoted(it.text) },
      ]}
    />
  );
}

export function Validation() {
  const query = useQuery(() => ok(api.POST('/cluster/validate', { body: {} })), [], { live: false });
  return (
    <Dialog wide title="Validate the cluster">
      {query.loading ? (
        <Loading text="Testing what a failover relies on, node by node…" />
      ) : (
        <Loaded query={query}>{({ items }) => <Findings items={items} />}</Loaded>
      )}
    </Dialog>
  );
}

function withTimes(check: Schema<'LiveCheck'>): Schema<'Finding'> {
  const { text, total_ms, outage_us } = check;
  const parts = [text, total_ms && `took ${total_ms} ms`, outage_us && `downtime ${(outage_us / 1000).toFixed(1)} ms`];
  return { ...check, text: parts.filter(Boolean).join('; ') };
}

export function LiveValidation() {
  const then = ({ checks = [], notes = [] }: Partial<Schema<'WorkProgress'>>) => {
    toastWarnings(notes);
    openDialog(
      <Dialog wide title="Results of the live validation">
        <Findings items={checks.map(withTimes)} />
      </Dialog>,
    );
  };
  const run = () => startWork('Live validation', { route: '/cluster/validate-live', body: {} }, { then });
  return (
    <FormDialog title="Test with a guest" action="Run" onSubmit={run}>
      <p class="muted">
        A small built-in guest boots on each node, migrates round all nodes by both paths, and is killed and restarted.
        No other VM is touched, and the test VM is deleted afterwards.
      </p>
    </FormDialog>
  );
}
