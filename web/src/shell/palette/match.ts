import { termsOf } from '../../search';
import type { IconName } from '../../ui';

/** A result of the palette. */
export interface Target {
  label: string;
  icon: IconName;
  /** What kind of thing it is. */
  note: string;
  /** Other words that find it, such as those of Hyper-V, Proxmox VE and vSphere. */
  words?: string;
  run: () => unknown;
}

/** Whether one of the words begins with the term. A plural finds its singular. */
export function begins(words: string, term: string): boolean {
  return termsOf(words).some((word) => word.startsWith(term) || `${word}s` === term);
}

/** Whether each term is a part of the label, or begins one of the other words. */
export function matches({ label, note, words = '' }: Target, terms: string[]): boolean {
  return terms.every((term) => label.toLowerCase().includes(term) || begins(`${note} ${words}`, term));
}

/** First the exact name, then the labels that begin with the text, and then the others in their order. */
export function ranked(targets: Target[], text: string): Target[] {
  const wanted = termsOf(text).join(' ');
  const rank = ({ label }: Target) => {
    if (label.toLowerCase() === wanted) return 0;
    return label.toLowerCase().startsWith(wanted) ? 1 : 2;
  };
  return targets.toSorted((a, b) => rank(a) - rank(b));
}
