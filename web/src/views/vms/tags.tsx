import type { Vm } from '../../api/types';
import { lines } from '../../format';
import { compareNames } from '../../search';
import { path } from '../../state/router';

/** Each tag as `KEY` or `KEY=VALUE`. */
export function tagsOf(vm: Pick<Vm, 'tags'>): string[] {
  const tags = Object.entries(vm.tags).map(([key, value]) => (value ? `${key}=${value}` : key));
  return tags.sort(compareNames);
}

/** Reads one tag from each line. */
export function parseTags(text: string): Record<string, string> {
  const pair = (line: string) => {
    const [key = '', ...value] = line.split('=');
    return [key.trim(), value.join('=').trim()] as const;
  };
  return Object.fromEntries(lines(text).map(pair));
}

/** Links to the VMs that have the same tag. Those beyond `most` are only counted. */
export function tagLinks(vm: Vm, most = Infinity) {
  const tags = tagsOf(vm);
  const links = tags.slice(0, most).map((tag) => (
    <a key={tag} class="tag" href={path`/vms?tag=${tag}`}>
      {tag}
    </a>
  ));
  return tags.length > most ? [...links, <span class="tag">+{tags.length - most}</span>] : links;
}
