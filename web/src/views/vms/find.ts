/**
 * The parameters of `GET /vms` for what the user has typed. One word needs no `query`, so it also works while an
 * upgrade is incomplete.
 */
export function searchFor(typed: string) {
  const text = typed.trim();
  const hasTerms = /[\s"]|^tag:/i.test(text);
  return { order: 'natural', query: hasTerms ? text : '', search: hasTerms ? '' : text } as const;
}
