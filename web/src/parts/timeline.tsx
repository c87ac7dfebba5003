import { clock, duration, quoted } from '../format';
import { Icon, type IconName, type Tone } from '../ui';

export interface Moment {
  at_ms: number;
  text: string;
  tone: Tone;
  icon?: IconName;
}

export function percent(part: number, whole: number): string {
  return `${(part / Math.max(whole, 1)) * 100}%`;
}

/** Each line has a bar for the time since the one before it. Those before `firstMs` have none: they would dwarf it. */
export function Moments({ all, firstMs: first }: { all: Moment[]; firstMs: number }) {
  const span = (all.at(-1)?.at_ms ?? 0) - first;
  return (
    <ol class="timeline">
      {all.map(({ at_ms, text, tone, icon }, index) => {
        const previous = Math.max(first, all[index - 1]?.at_ms ?? at_ms);
        const offset = at_ms - first;
        return (
          <li key={index}>
            <time title={clock(at_ms)}>{(offset < 0 ? '−' : '+') + duration(Math.abs(offset))}</time>
            <span class={`mark tone-${tone}`}>
              <Icon name={icon ?? tone} />
            </span>
            <span>{quoted(text)}</span>
            <svg class="tone-info" aria-hidden="true">
              {at_ms > previous && (
                <rect
                  x={percent(previous - first, span)}
                  width={percent(at_ms - previous, span)}
                  y={4}
                  height={8}
                  rx={2}
                />
              )}
              {offset >= 0 && <circle cx={percent(offset, span)} cy={8} r={2} />}
            </svg>
            <small>{at_ms > previous && duration(at_ms - previous)}</small>
          </li>
        );
      })}
    </ol>
  );
}
