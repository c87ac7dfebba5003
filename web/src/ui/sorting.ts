import { toChildArray, type ComponentChildren } from 'preact';
import { compareNames } from '../search';

export type SortKey = string | number;

const SIZES = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'].map((unit, power) => [unit, 1024 ** power] as const);
const UNITS = new Map([...SIZES, ...Object.entries({ '': 1, ms: 1, s: 1e3, min: 6e4, h: 36e5, d: 864e5 })]);
/** The properties in which components such as `Time` and `VmState` get what they show. */
const SHOWN = ['ms', 'name', 'names', 'state', 'phase', 'outcome', 'children'];

/** What a cell shows first; empty if a component keeps that to itself. */
export function keyOf(cell: ComponentChildren): SortKey {
  const keys = toChildArray(cell).map((child) => {
    if (typeof child !== 'object') return child;
    const props = child.props as Record<string, ComponentChildren>;
    return keyOf(props[SHOWN.find((it) => it in props) ?? '']);
  });
  return keys.find((it) => /[^\s#–]/.test(String(it))) ?? '';
}

/** The value of a count, a size or a duration, as `format` writes them. */
function amount(key: SortKey): number {
  if (typeof key === 'number') return key;
  const [, first, unit = '', second = '0', smaller = ''] = /^([\d.,]+)(?: (\w+)(?: (\d+) (\w+))?|$)/.exec(key) ?? [];
  return Number(first?.replaceAll(',', '')) * (UNITS.get(unit) ?? NaN) + Number(second) * (UNITS.get(smaller) ?? 0);
}

export function compare(a: SortKey, b: SortKey): number {
  return amount(a) - amount(b) || compareNames(String(a), String(b));
}
