import { api, ok } from '../../api/client';
import { ApiError } from '../../api/error';
import type { Schema } from '../../api/types';
import { bytes, lines } from '../../format';
import { useQuery } from '../../state/query';
import { can, canAnywhere } from '../../state/session';
import { Field, SelectField, TextArea, TextField, type Bound as BoundTo, type Option } from '../../ui';

type Bound = BoundTo<string>;

interface NameProps extends Bound {
  label?: string;
  /** The thing exists, and cannot be renamed. */
  fixed?: boolean;
  /** Saving would replace another thing of this name. */
  taken?: boolean;
}

export function NameField({ fixed, taken, label = 'Name', ...bound }: NameProps) {
  const hint = taken && <span class="tone-error">This name is in use.</span>;
  return <TextField field="name" label={label} required maxLength={63} disabled={fixed} hint={hint} {...bound} />;
}

export function CaField(bound: Bound) {
  return (
    <TextArea
      label="CA certificates"
      rows={2}
      hint="In PEM format. Needed only if the hosts do not trust the server's certificate."
      {...bound}
    />
  );
}

export function FileField({
  label,
  hint,
  onChange,
}: {
  label: string;
  hint?: string;
  onChange: (file: File | undefined) => void;
}) {
  return (
    <Field label={label} hint={hint}>
      {(control) => (
        <input {...control} type="file" required onChange={(event) => onChange(event.currentTarget.files?.[0])} />
      )}
    </Field>
  );
}

/** Users who cannot see the cluster's storages get those of their pool. `automatic` describes the empty value. */
export function StorageField({ automatic = 'Default', pool, ...bound }: Bound & { automatic?: string; pool?: string }) {
  const all = useQuery(can('cluster.view') && (() => ok(api.GET('/storages'))), [], { live: false }).data?.storages;
  const granted = usePools().find((it) => it.name === pool)?.storages ?? [];
  const options = all?.map((it): Option => [it.name, `${it.name} (${bytes(it.free_bytes)} free)`]) ?? granted;
  return <SelectField label="Storage" options={[['', automatic], ...options]} {...bound} />;
}

export function usePools(): Schema<'Pool'>[] {
  return useQuery(canAnywhere('vm.view') && (() => ok(api.GET('/pools'))), [], { live: false }).data?.pools ?? [];
}

/** Where a role applies. */
export function PoolField(bound: Bound) {
  const pools = usePools().map((it): Option => [it.name, `Pool ${it.name}`]);
  return <SelectField label="Applies to" options={[['', 'The whole cluster'], ...pools]} {...bound} />;
}

export function formatPairs(pairs: Record<string, string>): string {
  return Object.entries(pairs)
    .map(([key, value]) => `${key}=${value}`)
    .join('\n');
}

/** Reads one `KEY=VALUE` from each line. */
export function parsePairs(text: string): Record<string, string> {
  return Object.fromEntries(
    lines(text).map((line) => {
      const [, key, value] = /^([^=\s]+)\s*=\s*(\S+)$/.exec(line) ?? [];
      if (key && value) return [key, value];
      throw new ApiError(
        'invalid_argument',
        `"${line}" is not a pair`,
        'Write two values with = between them on each line.',
      );
    }),
  );
}
