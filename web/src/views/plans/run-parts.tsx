import { ApiError } from '../../api/error';
import { stream } from '../../api/stream';
import type { Schema } from '../../api/types';
import { dateTime, duration, sentence } from '../../format';
import { useQuery } from '../../state/query';
import { startWork } from '../../state/work';
import { Dialog, Loaded, Notice, openDialog, SelectField, Table, TextField, type Bound, type Option } from '../../ui';
import type { Query } from '../../state/query';
import { consistency } from '../backups/actions';
import { ReportBody, type Report } from './report';

type Message = Schema<'RecoveryProgress'>;

/** Runs a switchover, failover or test in the task panel, and then shows its report. */
export function recover(title: string, route: string, body: object): Promise<void> {
  const then = ({ report }: Message) => {
    if (!report) return;
    openDialog(
      <Dialog wide title={title}>
        <ReportBody report={report} />
      </Dialog>,
    );
    if (report.error) throw new ApiError('aborted', report.error);
  };
  return startWork(title, { route, body }, { then });
}

/** Asks what a request would do. `passed` is true only while the answer belongs to this very request. */
export function useDryRun(route: string, body: object) {
  const load = async () => {
    for await (const { report } of stream<Message>('POST', route, { body: { ...body, dry_run: true } }))
      if (report) return report;
    throw new ApiError('unknown', 'The dry run gave no result.', 'Close the dialog and try again.');
  };
  const query = useQuery(load, [route, body], { live: false });
  return { query, passed: !!query.data && canRun(query.data) };
}

/** A plan recovers the VMs that it can. */
function canRun({ error, vms }: Report): boolean {
  return !error || vms.some((it) => !it.error);
}

export function Preview({ query }: { query: Query<Report> }) {
  return (
    <Loaded query={query}>
      {({ mode, error, vms, notes }) => {
        const isFailover = mode === 'failover';
        const loss = Math.max(0, ...vms.map((it) => it.rpo_ms));
        return (
          <>
            {error ? (
              <Notice tone="error" title="The dry run failed">
                {sentence(error)}
              </Notice>
            ) : isFailover ? (
              <Notice tone="warn" title={`Up to ${duration(loss)} of writes would be lost`}>
                This is the result of a dry run. Nothing has changed yet.
              </Notice>
            ) : (
              <Notice tone="ok" title="The dry run found no obstacle" />
            )}
            {vms.length > 0 && (
              <Table
                label="Dry run"
                rows={vms}
                columns={[
                  { title: 'VM', cell: (it) => <span class="strong">{it.vm}</span> },
                  vms.some((it) => it.tier) && { title: 'Tier', cell: (it) => it.tier },
                  { title: 'Recovery point', cell: (it) => it.point && dateTime(it.point.at_ms) },
                  { title: 'Consistency', cell: (it) => it.point && consistency(it.point.consistency) },
                  isFailover && { title: 'Would lose', kind: 'number', cell: (it) => it.point && duration(it.rpo_ms) },
                  vms.some((it) => it.error) && { title: 'Problem', kind: 'text', cell: (it) => sentence(it.error) },
                ]}
              />
            )}
            {notes.map((note) => (
              <Notice key={note}>{sentence(note)}</Notice>
            ))}
          </>
        );
      }}
    </Loaded>
  );
}

export function GateField(bound: Bound<string>) {
  return (
    <TextField
      label="Health gate"
      placeholder="started"
      hint="started, heartbeat, or a KEY=VALUE that the guest reports"
      {...bound}
    />
  );
}

const KEEP: Option[] = [
  ['0', 'Until they have passed the gate'],
  ['3600', 'For an hour'],
  ['28800', 'For 8 hours'],
  ['86400', 'For a day'],
];

/** The value is in seconds. */
export function KeepField(bound: Bound<string>) {
  return <SelectField label="Keep the copies" options={KEEP} {...bound} />;
}
