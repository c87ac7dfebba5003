import { stream } from '../../api/stream';
import { count } from '../../format';
import { compareNames } from '../../search';
import { path } from '../../state/router';
import { Tag } from '../../ui';
import './shared.css';

/** All messages of an operation that streams a list. */
export async function collect<Item>(route: string): Promise<Item[]> {
  const items: Item[] = [];
  for await (const item of stream<Item>('GET', route)) items.push(item);
  return items;
}

export function vmLink(name: string): string {
  return path`/vms/${name}`;
}

/** Names as links, separated by commas. Those beyond `max` are only counted. */
export function Links({ names, href, max = 4 }: { names: string[]; href: (name: string) => string; max?: number }) {
  if (names.length === 0) return <span class="muted">–</span>;
  return (
    <span class="links">
      {names
        .toSorted(compareNames)
        .slice(0, max)
        .map((name, index) => [
          index > 0 && ', ',
          <a key={name} href={href(name)}>
            {name}
          </a>,
        ])}
      {names.length > max && <span class="muted"> and {count(names.length - max)} more</span>}
    </span>
  );
}

export function Tags({ names, none = '–' }: { names: string[]; none?: string }) {
  if (names.length === 0) return <span class="muted">{none}</span>;
  return (
    <>
      {names.map((name) => (
        <Tag key={name}>{name}</Tag>
      ))}
    </>
  );
}
