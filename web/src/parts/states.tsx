import { sentence } from '../format';
import { path } from '../state/router';
import { can } from '../state/session';
import { Badge, Icon, type Tone } from '../ui';

const VM_TONES: Record<string, Tone> = {
  running: 'ok',
  stopped: 'neutral',
  saved: 'neutral',
  paused: 'warn',
  failed: 'error',
  unknown: 'error',
};

export const VM_STATES = [...Object.keys(VM_TONES), 'starting', 'stopping', 'saving', 'restoring'];

export function vmTone(state: string): Tone {
  return VM_TONES[state] ?? 'busy';
}

export function VmState({ state }: { state: string }) {
  return <Badge tone={vmTone(state)}>{sentence(state)}</Badge>;
}

const PHASE_TONES: Record<string, Tone> = {
  online: 'ok',
  joining: 'busy',
  draining: 'busy',
  maintenance: 'warn',
  gone: 'neutral',
};

export function NodePhase({ phase }: { phase: string }) {
  return <Badge tone={PHASE_TONES[phase] ?? 'error'}>{phase === 'unknown' ? 'Unreachable' : sentence(phase)}</Badge>;
}

const OUTCOME_TONES: Record<string, Tone> = {
  running: 'busy',
  waiting: 'info',
  done: 'ok',
  warning: 'warn',
  failed: 'error',
};

export function Outcome({ outcome }: { outcome: string }) {
  return <Badge tone={OUTCOME_TONES[outcome]}>{sentence(outcome)}</Badge>;
}

export function levelTone(level: string): Tone {
  return level === 'error' || level === 'warn' ? level : 'info';
}

/** The level of an event, as an icon with a name. */
export function Level({ level }: { level: string }) {
  const tone = levelTone(level);
  return (
    <span class={tone === 'info' ? 'muted' : `tone-${tone}`} role="img" aria-label={tone === 'warn' ? 'warning' : tone}>
      <Icon name={tone} />
    </span>
  );
}

export function VmLink({ name }: { name: string }) {
  return <a href={path`/vms/${name}`}>{name}</a>;
}

/** Plain text for a user who cannot see nodes. */
export function NodeLink({ name }: { name: string }) {
  return name && can('cluster.view') ? <a href={path`/nodes/${name}`}>{name}</a> : <>{name}</>;
}

/** From one node to another. Either may be missing. */
export function Route({ from, to }: { from: string; to: string }) {
  if (!from || !to || from === to) return <span class="route">{from || to}</span>;
  return (
    <span class="route">
      {from} <Icon name="arrow" />
      <span class="hidden">to</span> {to}
    </span>
  );
}
