import type { ComponentChildren } from 'preact';
import type { Schema } from '../api/types';
import { duration, percent, rate } from '../format';
import type { Column } from '../ui';

/** The leader measures this often. */
export const LOAD_REFRESH_MS = 5000;

type Load = Pick<Schema<'VmLoad'>, 'usage' | 'uptime_s'>;

/** A cell with a second, smaller line. */
export function Figure({ note, children }: { note: string; children: ComponentChildren }) {
  return (
    <span class="figure">
      {children} <small class="muted">{note}</small>
    </span>
  );
}

function Rates({ rates }: { rates: Record<string, number> }) {
  return (
    <span class="figure">
      {Object.entries(rates).map(([label, value]) => (
        <small key={label}>
          {rate(value)} <span class="muted">{label}</span>{' '}
        </small>
      ))}
    </span>
  );
}

export function cpuOf(load: Load | undefined): string {
  return load?.usage ? percent(load.usage.cpu_percent) : '';
}

/** The columns Disk, Network and Uptime of a list of VMs or nodes. */
export function activityColumns<Row>(loadOf: (row: Row) => Load | undefined): Column<Row>[] {
  const traffic = (title: string, ratesOf: (usage: Schema<'UsageSample'>) => Record<string, number>): Column<Row> => ({
    title,
    kind: 'number',
    cell: (row) => {
      const usage = loadOf(row)?.usage;
      return usage && <Rates rates={ratesOf(usage)} />;
    },
    sort: (row) => {
      const usage = loadOf(row)?.usage;
      return usage ? Object.values(ratesOf(usage)).reduce((sum, value) => sum + value) : 0;
    },
  });
  const uptime = (row: Row) => loadOf(row)?.uptime_s ?? 0;
  // Seconds are noise after the first minute.
  const rounded = (s: number) => duration(1000 * (s < 60 ? s : s - (s % 60)));
  return [
    traffic('Disk', (it) => ({ read: it.disk_read_bytes_per_s, write: it.disk_write_bytes_per_s })),
    traffic('Network', (it) => ({ in: it.network_in_bytes_per_s, out: it.network_out_bytes_per_s })),
    { title: 'Uptime', kind: 'number', cell: (row) => uptime(row) > 0 && rounded(uptime(row)), sort: uptime },
  ];
}
