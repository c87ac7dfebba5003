import { bytes, duration } from '../../../format';
import { Badge, Table, type Column } from '../../../ui';
import {
  diskBytes,
  hasInvalidName,
  isBlocked,
  isOutdated,
  isSelected,
  sharedNames,
  targetName,
  type Candidate,
} from './candidates';
import { Findings } from './findings';

const PAGE_ROWS = 20;
/** With more VMs, what they keep and what differs is folded. */
const UNFOLDED_MAX = 5;
const PRODUCTS: Record<string, string> = { vmware: 'VMware', proxmox: 'Proxmox VE', hyperv: 'Hyper-V' };
const METHODS: Record<string, string> = { copy: 'Copy', adopt: 'Adopt' };

type Change = (ids: number[], edit: Partial<Candidate>) => void;

export function ReviewTable({ candidates, onChange }: { candidates: Candidate[]; onChange: Change }) {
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
    { title: 'Product', cell: ({ plan }) => plan?.source && (PRODUCTS[plan.source.product] ?? plan.source.product) },
    { title: 'Method', cell: ({ plan }) => plan && METHODS[plan.method] },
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
      below={(it) => <Findings candidate={it} sharesName={isShared(it)} isOpen={candidates.length <= UNFOLDED_MAX} />}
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

function downtimeOf({ plan }: Candidate): string {
  return plan?.downtime_s == null ? '' : duration(Math.max(plan.downtime_s, 1) * 1000);
}
