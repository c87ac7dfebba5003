import type { Schema } from '../../api/types';
import { dateTime, duration, sentence } from '../../format';
import { Badge, Meter, Notice, Stat, Table } from '../../ui';

export type Report = Schema<'RecoveryReport'>;

/** The highest RTO or RPO among a report's VMs; empty if none was measured. */
export function worst({ vms }: Report, measure: 'rto_ms' | 'rpo_ms'): string {
  const ms = Math.max(0, ...vms.map((it) => it[measure]));
  return ms ? duration(ms) : '';
}

export function Outcome({ report: { ended_ms, error, vms } }: { report: Report }) {
  if (error) return <Badge tone="error">Failed</Badge>;
  if (ended_ms && vms.some((it) => it.error)) return <Badge tone="warn">Warning</Badge>;
  return ended_ms ? <Badge tone="ok">Succeeded</Badge> : <Badge tone="busy">Running</Badge>;
}

export function ReportBody({ report }: { report: Report }) {
  const { error, vms, notes, test } = report;
  const slowest = Math.max(1, ...vms.map((it) => it.rto_ms));
  return (
    <>
      {error && (
        <Notice tone="error" title={`The ${report.mode} failed`}>
          {sentence(error)}
        </Notice>
      )}
      <div class="stats">
        <Stat label={sentence(report.mode)} value={<Outcome report={report} />}>
          {dateTime(report.begun_ms)}
        </Stat>
        <Stat label="RTO" value={worst(report, 'rto_ms') || '–'}>
          Until the last VM was healthy
        </Stat>
        <Stat label="RPO" value={worst(report, 'rpo_ms') || (error ? '–' : '0 s')}>
          Age of the oldest point used
        </Stat>
      </div>
      <Table
        label="Recovered VMs"
        rows={vms}
        columns={[
          {
            title: 'VM',
            cell: (it) => (
              <>
                <span class="strong">{it.vm}</span>
                {it.started_as && it.started_as !== it.vm && <small>as {it.started_as}</small>}
              </>
            ),
          },
          vms.some((it) => it.tier) && { title: 'Tier', cell: (it) => it.tier },
          {
            title: 'RTO',
            cell: (it) =>
              it.rto_ms > 0 && (
                <Meter
                  label={`RTO of ${it.vm}`}
                  tone="info"
                  value={it.rto_ms}
                  max={slowest}
                  text={duration(it.rto_ms)}
                />
              ),
          },
          report.mode === 'switchover'
            ? { title: 'Downtime', kind: 'number', cell: (it) => it.downtime_ms > 0 && duration(it.downtime_ms) }
            : { title: 'RPO', kind: 'number', cell: (it) => it.point && duration(it.rpo_ms) },
          { title: 'Problem', kind: 'text', cell: (it) => sentence(it.error) },
        ]}
      />
      {notes.map((note) => (
        <Notice key={note}>{sentence(note)}</Notice>
      ))}
      {test && (
        <Notice>
          The copies of test {test} were left running. They are listed under <a href="/plans">Recovery plans</a> until
          they are removed.
        </Notice>
      )}
    </>
  );
}
