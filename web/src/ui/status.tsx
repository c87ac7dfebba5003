import type { ComponentChildren } from 'preact';
import type { ApiError } from '../api/error';
import { ago, dateTime, quoted, sentence } from '../format';
import type { Query } from '../state/query';
import { createStore, useStore } from '../state/store';
import { Icon, type IconName } from './icon';

/** Each tone has its own icon, so that colour never carries the meaning alone. */
export type Tone = 'ok' | 'warn' | 'error' | 'info' | 'busy' | 'neutral';

export function Badge({
  tone = 'neutral',
  icon,
  children,
}: {
  tone?: Tone;
  icon?: IconName;
  children: ComponentChildren;
}) {
  return (
    <span class={`badge tone-${tone}`}>
      <Icon name={icon ?? tone} />
      {children}
    </span>
  );
}

/** A label without a status, such as a tag or a role. */
export function Tag({ children }: { children: ComponentChildren }) {
  return <span class="tag">{children}</span>;
}

interface MeterProps {
  label: string;
  value: number;
  max: number;
  /** Shown beside the bar, such as `12 of 64 GiB`. */
  text?: string;
  /** By default it warns from 85 % on. */
  tone?: Tone;
}

export function Meter({ label, value, max, text, tone }: MeterProps) {
  const percent = max > 0 ? Math.min(100, Math.round((value / max) * 100)) : 0;
  const shown = tone ?? (percent >= 95 ? 'error' : percent >= 85 ? 'warn' : 'info');
  return (
    <span class="meter">
      <svg class={`tone-${shown}`} role="meter" aria-label={label} aria-valuenow={percent} aria-valuetext={text}>
        <rect width={`${percent}%`} height="100%" />
      </svg>
      {text && <span>{text}</span>}
    </span>
  );
}

export function Notice({
  tone = 'info',
  title,
  children,
}: {
  tone?: Tone;
  title?: string;
  children?: ComponentChildren;
}) {
  return (
    <div class={`notice tone-${tone}`} role={tone === 'error' ? 'alert' : undefined}>
      <Icon name={tone} />
      <div>
        {title && <strong>{quoted(title)}</strong>}
        {children && <div>{typeof children === 'string' ? quoted(children) : children}</div>}
      </div>
    </div>
  );
}

export function ErrorNotice({ error }: { error: ApiError | undefined }) {
  if (!error) return null;
  return (
    <Notice tone="error" title={sentence(error.message)}>
      {sentence(error.remedy)}
    </Notice>
  );
}

interface EmptyProps {
  icon: IconName;
  title: string;
  action?: ComponentChildren;
  children?: ComponentChildren;
}

export function Empty({ icon, title, action, children }: EmptyProps) {
  return (
    <div class="empty">
      <Icon name={icon} />
      <strong>{title}</strong>
      {children && <p>{children}</p>}
      {action}
    </div>
  );
}

export function Loading({ text = 'Loading…' }: { text?: string }) {
  return (
    <div class="loading" role="status">
      <Icon name="busy" />
      {text}
    </div>
  );
}

/** Shows a query's data, or else its error, or else that it is loading. */
export function Loaded<T>({ query, children }: { query: Query<T>; children: (data: T) => ComponentChildren }) {
  if (query.data !== undefined) return <>{children(query.data)}</>;
  return query.error ? <ErrorNotice error={query.error} /> : <Loading />;
}

const ticks = createStore(0);
setInterval(() => ticks.set(ticks.get() + 1), 5000);

/** A relative time that stays current. 0 means that there is none. */
export function Time({ ms, never = 'Never' }: { ms: number; never?: string }) {
  useStore(ticks);
  if (!ms) return <span class="muted">{never}</span>;
  return (
    <time dateTime={new Date(ms).toISOString()} title={dateTime(ms)}>
      {ago(ms)}
    </time>
  );
}
