import { createStore, useStore } from './store';

const address = createStore(location.pathname + location.search);
const update = () => address.set(location.pathname + location.search);

export function navigate(to: string, { replace = false } = {}): void {
  if (replace) history.replaceState(history.state, '', to);
  else history.pushState('navigated', '', to);
  update();
}

addEventListener('popstate', update);

// Links are plain `<a href>` elements. Only an ordinary click on one that leads to a view is handled here.
addEventListener('click', (event) => {
  const link = event.target instanceof Element ? event.target.closest('a') : null;
  if (!link || event.defaultPrevented || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
  if (link.origin !== location.origin || link.target || link.hash || link.hasAttribute('download')) return;
  if (/^\/(api|manual)\//.test(link.pathname)) return;
  event.preventDefault();
  navigate(link.pathname + link.search);
});

function decode(segment: string): string {
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}

/** The decoded segments of the path: `['vms', 'web-1']`. */
export function usePath(): string[] {
  useStore(address);
  return location.pathname.split('/').filter(Boolean).map(decode);
}

export function useSearch(): URLSearchParams {
  useStore(address);
  return new URLSearchParams(location.search);
}

/** Changes query parameters without adding to the history. An empty value removes one. */
export function setSearch(values: Record<string, string>): void {
  const search = new URLSearchParams(location.search);
  for (const [name, value] of Object.entries(values)) {
    if (value) search.set(name, value);
    else search.delete(name);
  }
  navigate(location.pathname + (search.size > 0 ? `?${search}` : ''), { replace: true });
}

/** A template tag that encodes its values: path`/vms/${name}`. */
export function path(parts: TemplateStringsArray, ...values: (string | number)[]): string {
  return String.raw(parts, ...values.map(encodeURIComponent));
}
