// The fetching of plans between two steps, with its progress.

import { useEffect, useRef, useState } from 'preact/hooks';
import { toApiError, type ApiError } from '../../../api/error';
import { retrying } from '../../../api/task';
import { count, plural } from '../../../format';
import { Button, Meter } from '../../../ui';
import type { Plan, Planned } from './candidates';

/** Each plan runs a data mover on a node. */
const PLANS_AT_ONCE = 2;
/** An error with one of these codes would be the same for every VM. */
const COMMON_CODES = ['unauthenticated', 'permission_denied', 'unimplemented'];

export interface Planner<Item extends Planned> {
  /** The fields that the requests of all VMs share. */
  commonFields: string[];
  plan: (item: Item, signal: AbortSignal) => Promise<Item>;
}

/** The item with its plan, or with the error that concerns it. An outage is thrown. */
export async function withPlan<Item extends Planned>(
  item: Item,
  signal: AbortSignal,
  ask: () => Promise<Plan>,
): Promise<Item> {
  try {
    return { ...item, plan: await ask(), error: undefined };
  } catch (thrown) {
    const error = toApiError(thrown);
    if (signal.aborted || error.outage || error.code === 'rate_limited') throw thrown;
    return { ...item, error };
  }
}

/** Gives each VM a plan or an error, and waits through an outage. It ends early if `onPlanned` throws. */
export async function fetchPlans<Item extends Planned>(
  items: Item[],
  planner: Planner<Item>,
  signal: AbortSignal,
  onPlanned: (item: Item) => void,
): Promise<void> {
  const waiting = [...items];
  const work = async () => {
    for (;;) {
      const item = waiting.shift();
      if (!item) return;
      const planned = await retrying(signal, () => planner.plan(item, signal));
      signal.throwIfAborted();
      onPlanned(planned);
    }
  };
  await Promise.all(Array.from({ length: PLANS_AT_ONCE }, work));
}

function isCommon(error: ApiError, fields: string[]): boolean {
  return COMMON_CODES.includes(error.code) || fields.some((it) => error.blames(it));
}

export function usePlanning() {
  const [state, setState] = useState<{ done: number; total: number }>();
  const running = useRef<AbortController>(undefined);
  const stop = () => running.current?.abort();
  useEffect(() => stop, []);

  /** Resolves with nothing if the user stops it, and rejects at the first error that all VMs would have. */
  const plan = async <Item extends Planned>(items: Item[], planner: Planner<Item>): Promise<Item[] | undefined> => {
    const abort = (running.current = new AbortController());
    const planned: Item[] = [];
    setState({ done: 0, total: items.length });
    try {
      await fetchPlans(items, planner, abort.signal, (item) => {
        if (item.error && isCommon(item.error, planner.commonFields)) throw item.error;
        planned.push(item);
        setState({ done: planned.length, total: items.length });
      });
      return planned;
    } catch (error) {
      if (abort.signal.aborted) return undefined;
      throw error;
    } finally {
      abort.abort();
      setState(undefined);
    }
  };

  const progress = state && (
    <>
      <p role="status">Checking {plural(state.total, 'VM')}. Nothing is changed yet.</p>
      <Meter
        label="VMs checked"
        tone="info"
        value={state.done}
        max={state.total}
        text={`${count(state.done)} of ${count(state.total)}`}
      />
      <div>
        <Button onClick={stop}>Stop checking</Button>
      </div>
    </>
  );
  return { plan, progress };
}
