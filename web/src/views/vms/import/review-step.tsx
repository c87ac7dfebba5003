import { useEffect, useState } from 'preact/hooks';
import { isCancellation } from '../../../api/task';
import { bytes, count, plural } from '../../../format';
import { toastError } from '../../../state/toasts';
import { Checkbox, FormDialog, Notice } from '../../../ui';
import { someOf } from '../bulk';
import {
  diskBytes,
  isBlocked,
  isOutdated,
  isSelected,
  sharedNames,
  targetName,
  withPlans,
  type Candidate,
} from './candidates';
import { fetchPlans, startImports, type Settings } from './requests';
import { ReviewTable } from './review-table';

/** Longer than for a search, because a plan costs more. */
const TYPING_PAUSE_MS = 500;

type Update = (change: (old: Candidate[]) => Candidate[]) => void;

interface Props {
  settings: Settings;
  candidates: Candidate[];
  update: Update;
  onBack: () => void;
}

export function ReviewStep({ settings, candidates, update, onBack }: Props) {
  // The confirmation covers only the VMs that it named.
  const [confirmed, setConfirmed] = useState<number[]>([]);
  const [areOff, setAreOff] = useState(false);
  useNewPlans(candidates, settings, update);
  const selected = candidates.filter(isSelected);
  const clashes = [...sharedNames(selected)];
  const moving = selected.filter((it) => it.plan?.needs_confirmation);
  const isConfirmed = moving.every((it) => confirmed.includes(it.id));
  // Proxmox VE takes no locks, so its files do not show whether a VM runs.
  const unproven = selected.filter((it) => it.plan?.source?.product === 'proxmox');
  const isSafe = isConfirmed && (areOff || unproven.length === 0);
  const blocked = candidates.filter(isBlocked).length;
  const total = selected.reduce((sum, it) => sum + (diskBytes(it) ?? 0), 0);
  const change = (ids: number[], edit: Partial<Candidate>) =>
    update((old) => old.map((it) => (ids.includes(it.id) ? { ...it, ...edit } : it)));
  return (
    <FormDialog
      wide
      title="Import VMs: review (3 of 3)"
      action={`Import ${plural(selected.length, 'VM')}`}
      danger={moving.length > 0}
      disabled={selected.length === 0 || clashes.length > 0 || !isSafe || candidates.some(isOutdated)}
      onBack={onBack}
      onSubmit={() => startImports(selected, settings, isConfirmed ? moving : [])}
    >
      <p role="status">
        {count(selected.length)} of {plural(candidates.length, 'VM')} selected, with {bytes(total)} of disks.
        {blocked > 0 && ` ${plural(blocked, 'is', 'are')} blocked.`}
        {selected.length > 1 && ' Keep this tab open until all imports have begun.'}
      </p>
      {clashes.length > 0 && (
        <Notice tone="error" title="Selected VMs have the same name">
          <span>Rename them, or select only one of each: {someOf(clashes)}</span>
        </Notice>
      )}
      {unproven.length > 0 && (
        <Notice tone="warn" title="Nothing shows whether these VMs are off">
          <p>Check them in Proxmox VE: {someOf(unproven.map(targetName))}</p>
          <Checkbox label="They are all off" value={areOff} onChange={setAreOff} />
        </Notice>
      )}
      {moving.length > 0 && (
        <Notice tone="warn" title="The source loses its disks">
          <p>
            The storage has no reflinks, so adoption moves the files. These VMs cannot be started again in their old
            product: {someOf(moving.map(targetName))}
          </p>
          <Checkbox
            label={`Move the disks of ${plural(moving.length, 'VM')}`}
            value={isConfirmed}
            onChange={(on) => setConfirmed(on ? moving.map((it) => it.id) : [])}
          />
        </Notice>
      )}
      <ReviewTable candidates={candidates} onChange={change} />
    </FormDialog>
  );
}

/** Plans renamed VMs again, once the user pauses in typing. */
function useNewPlans(candidates: Candidate[], settings: Settings, update: Update): void {
  const outdated = candidates.filter(isOutdated);
  useEffect(() => {
    if (outdated.length === 0) return;
    const abort = new AbortController();
    const take = (planned: Candidate) => update((old) => withPlans(old, [planned]));
    const timer = setTimeout(() => {
      fetchPlans(outdated, settings, abort.signal, take).catch((error) => isCancellation(error) || toastError(error));
    }, TYPING_PAUSE_MS);
    return () => {
      clearTimeout(timer);
      abort.abort();
    };
  }, [outdated.map((it) => `${it.id} ${it.name}`).join()]);
}
