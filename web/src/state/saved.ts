import { createStore, type Store } from './store';

/** A text that survives a reload, if the browser permits that. */
export function savedStore(key: string, initial: string): Store<string> {
  const store = createStore(initial);
  try {
    store.set(localStorage.getItem(key) ?? initial);
    store.subscribe(() => localStorage.setItem(key, store.get()));
  } catch {
    // Storage is turned off, so the value lasts only as long as the page.
  }
  return store;
}

/** `light`, `dark` or `system`. */
export const theme = savedStore('theme', 'system');

const applyTheme = () => (document.documentElement.dataset.theme = theme.get());
theme.subscribe(applyTheme);
applyTheme();
