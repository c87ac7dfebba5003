import { useEffect, useState } from 'preact/hooks';
import { api, ok } from '../../../api/client';
import { isCancellation } from '../../../api/task';
import { bytes, count, plural } from '../../../format';
import { useQuery } from '../../../state/query';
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
import { OffQuestion } from './off-question';
import { fetchPlans } from './planning';
import { importPlanner, startImports, type Settings } from './requests';
import { ReviewTable } from './review-table';
import { WARM_MAX } from './source';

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
  useNewPlans(candidates, settings, update);
  const selected = candidates.filter(isSelected);
  const clashes = [...sharedNames(selected)];
  const moving = selected.filter((it) => it.plan?.needs_confirmation);
  const unproven = selected.filter((it) => it.plan?.may_run_unnoticed);
  const [mayMove, areOff] = [useConfirmation(moving), useConfirmation(unproven)];
  const isSafe = mayMove.value && areOff.value;
  const isWarm = settings.source.method === 'warm';
  const waiting = useQuery(isWarm && (() => ok(api.GET('/warm-imports')))).data?.imports.length ?? 0;
  const areTooMany = isWarm && waiting + selected.length > WARM_MAX;
  const blocked = candidates.filter(isBlocked).length;
  const total = selected.reduce((sum, it) => sum + (diskBytes(it) ?? 0), 0);
  const change = (ids: number[], edit: Partial<Candidate>) =>
    update((old) => old.map((it) => (ids.includes(it.id) ? { ...it, ...edit } : it)));
  return (
    <FormDialog
      wide
      title="Import VMs: review (3 of 3)"
      action={`${isWarm ? 'Copy' : 'Import'} ${plural(selected.length, 'VM')}`}
      danger={moving.length > 0}
      disabled={selected.length === 0 || clashes.length > 0 || areTooMany || !isSafe || candidates.some(isOutdated)}
      onBack={onBack}
      onSubmit={() => startImports(selected, settings)}
    >
      <p role="status">
        {count(selected.length)} of {plural(candidates.length, 'VM')} selected, with {bytes(total)} of disks.
        {blocked > 0 && ` ${plural(blocked, 'is', 'are')} blocked.`}
        {isWarm && ' Each VM is created only by its cutover.'}
        {selected.length > 1 && ' Keep this tab open until all imports have begun.'}
      </p>
      {clashes.length > 0 && (
        <Notice tone="error" title="Selected VMs have the same name">
          <span>Rename them, or select only one of each: {someOf(clashes)}</span>
        </Notice>
      )}
      {areTooMany && (
        <Notice tone="error" title={`The cluster holds at most ${WARM_MAX} warm imports`}>
          {`There is room for ${count(Math.max(WARM_MAX - waiting, 0))} more. Select fewer VMs, or cut some over first.`}
        </Notice>
      )}
      <OffQuestion names={unproven.map(targetName)} {...areOff} />
      {moving.length > 0 && (
        <Notice tone="warn" title="The source loses its disks">
          <p>
            The storage has no reflinks, so adoption moves the files. These VMs cannot be started again in their old
            product: {someOf(moving.map(targetName))}
          </p>
          <Checkbox label={`Move the disks of ${plural(moving.length, 'VM')}`} {...mayMove} />
        </Notice>
      )}
      <ReviewTable candidates={candidates} isWarm={isWarm} onChange={change} />
    </FormDialog>
  );
}

/** The value of a checkbox that covers only the VMs that were named when it was checked. */
function useConfirmation(named: Candidate[]) {
  const [confirmed, setConfirmed] = useState<number[]>([]);
  return {
    value: named.every((it) => confirmed.includes(it.id)),
    onChange: (on: boolean) => setConfirmed(on ? named.map((it) => it.id) : []),
  };
}

/** Plans renamed VMs again, once the user pauses in typing. */
function useNewPlans(candidates: Candidate[], settings: Settings, update: Update): void {
  const outdated = candidates.filter(isOutdated);
  useEffect(() => {
    if (outdated.length === 0) return;
    const abort = new AbortController();
    const take = (planned: Candidate) => update((old) => withPlans(old, [planned]));
    const timer = setTimeout(() => {
      fetchPlans(outdated, importPlanner(settings), abort.signal, take).catch(
        (error) => isCancellation(error) || toastError(error),
      );
    }, TYPING_PAUSE_MS);
    return () => {
      clearTimeout(timer);
      abort.abort();
    };
  }, [outdated.map((it) => `${it.id} ${it.name}`).join()]);
}
