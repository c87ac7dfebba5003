// How names are ordered and searched in the browser.

/** Orders names as people count: `web-1`, `web-2`, `web-10`. */
export const compareNames = new Intl.Collator('en', { numeric: true }).compare;

export function termsOf(search: string): string[] {
  return search.toLowerCase().split(/\s+/).filter(Boolean);
}

/** Whether each term of a search is in one of the texts, in upper or lower case. */
export function matchesAll(search: string, ...texts: string[]): boolean {
  const all = texts.join(' ').toLowerCase();
  return termsOf(search).every((term) => all.includes(term));
}
