import { bytes } from '../../../format';
import { Badge, Table, type Column } from '../../../ui';
import {
  blockersOf,
  diskBytes,
  downtimeOf,
  hasInvalidName,
  isBlocked,
  isOutdated,
  isSelected,
  productName,
  sharedNames,
  targetName,
  type Candidate,
} from './candidates';
import { Findings } from './findings';

const PAGE_ROWS = 20;
/** With more VMs, what they keep and what differs is folded. */
const UNFOLDED_MAX = 5;
const METHODS: Record<string, string> = { copy: 'Copy', adopt: 'Adopt' };

type Change = (ids: number[], edit: Partial<Candidate>) => void;

interface Props {
  candidates: Candidate[];
  isWarm: boolean;
  onChange: Change;
}

export function ReviewTable({ candidates, isWarm, onChange }: Props) {
  const shared = sharedNames(candidates);
  const isShared = (it: Candidate) => shared.has(targetName(it));
  const columns: Column<Candidate>[] = [
    checkboxes(candidates, onChange),
    {
      title: 'Name',
      sort: (it) => it.plan?.name ?? it.file.name,
      cell: (it) => (
        <div class="field">
          <input
            aria-label={`Name for ${it.file.name}`}
            aria-invalid={hasInvalidName(it) || isShared(it) || undefined}
            autocomplete="off"
            spellcheck={false}
            value={targetName(it)}
            onInput={(event) => onChange([it.id], { name: event.currentTarget.value })}
            // Enter would begin the imports.
            onKeyDown={(event) => event.key === 'Enter' && event.preventDefault()}
          />
          <small>{it.file.name}</small>
        </div>
      ),
    },
    { title: 'State', cell: stateOf },
    { title: 'Product', cell: ({ plan }) => plan?.source && productName(plan.source.product) },
    {
      title: 'Method',
      cell: ({ plan }) => plan && (isWarm && plan.method === 'copy' ? 'Warm copy' : METHODS[plan.method]),
    },
    { title: 'Size', kind: 'number', cell: sizeOf },
    { title: 'Expected downtime', kind: 'number', cell: downtimeOf },
  ];
  return (
    <Table
      label="VMs to import"
      look="import-review"
      rows={candidates}
      rowKey={(it) => it.id}
      size={PAGE_ROWS}
      columns={columns}
      below={(it) => (
        <Findings
          plan={it.plan}
          blockers={blockersOf(it)}
          warning={isShared(it) && 'Another VM in this list has the same name.'}
          isOpen={candidates.length <= UNFOLDED_MAX}
        />
      )}
    />
  );
}

function checkboxes(candidates: Candidate[], onChange: Change): Column<Candidate> {
  const box = (label: string, covered: Candidate[]) => {
    const possible = covered.filter((it) => !isBlocked(it));
    const checked = possible.length > 0 && possible.every(isSelected);
    const toggle = () =>
      onChange(
        covered.map((it) => it.id),
        { isWanted: !checked },
      );
    return (
      <input type="checkbox" aria-label={label} checked={checked} disabled={possible.length === 0} onChange={toggle} />
    );
  };
  return {
    title: 'Select',
    kind: 'actions',
    head: () => box('Select all VMs', candidates),
    cell: (it) => box(`Select ${it.file.name}`, [it]),
  };
}

function stateOf(candidate: Candidate) {
  if (isOutdated(candidate)) return <Badge tone="busy">Checking</Badge>;
  return isBlocked(candidate) ? <Badge tone="error">Blocked</Badge> : <Badge tone="ok">Ready</Badge>;
}

function sizeOf(candidate: Candidate): string {
  const size = diskBytes(candidate);
  return size === undefined ? '' : bytes(size);
}
