// The fetching of plans between two steps, with its progress.

import { useEffect, useRef, useState } from 'preact/hooks';
import { count, plural } from '../../../format';
import { Button, Meter } from '../../../ui';
import type { Candidate } from './candidates';
import { fetchPlans, isCommon, type Settings } from './requests';

export function usePlanning() {
  const [state, setState] = useState<{ done: number; total: number }>();
  const running = useRef<AbortController>(undefined);
  const stop = () => running.current?.abort();
  useEffect(() => stop, []);

  /** Resolves with nothing if the user stops it, and rejects at the first error that all VMs would have. */
  const plan = async (candidates: Candidate[], settings: Settings): Promise<Candidate[] | undefined> => {
    const abort = (running.current = new AbortController());
    const planned: Candidate[] = [];
    setState({ done: 0, total: candidates.length });
    try {
      await fetchPlans(candidates, settings, abort.signal, (candidate) => {
        if (candidate.error && isCommon(candidate.error)) throw candidate.error;
        planned.push(candidate);
        setState({ done: planned.length, total: candidates.length });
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
      <p role="status">Checking {plural(state.total, 'VM')}. Nothing is imported yet.</p>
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
