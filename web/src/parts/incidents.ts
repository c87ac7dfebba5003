import type { Schema } from '../api/types';
import { clock, dateTime, duration, quoted } from '../format';
import { now } from '../state/live';
import type { Tone } from '../ui';
import { levelTone } from './states';

export type Incident = Schema<'Incident'>;

/** Hours and minutes, with the date unless it is today. */
function when(atMs: number): string {
  const isToday = new Date(atMs).toDateString() === new Date(now()).toDateString();
  return (isToday ? clock(atMs) : dateTime(atMs)).slice(0, -3);
}

/** `n2 is down since 03:12`, or `n2 was lost (03:12, for 28 min)`. */
export function incidentTitle({ title, began_ms, ended_ms }: Incident): string {
  if (!ended_ms) return `${title} since ${when(began_ms)}`;
  return `${title} (${when(began_ms)}, for ${duration(Math.max(1, Math.round((ended_ms - began_ms) / 1000)) * 1000)})`;
}

export function incidentText({ text }: Incident): string {
  return quoted(text);
}

export function incidentTone({ level }: Incident): Tone {
  return levelTone(level);
}
