import { useId, useLayoutEffect, useRef, useState } from 'preact/hooks';
import { api, ok } from '../../api/client';
import { count, sentence, words } from '../../format';
import { nameOf } from '../../parts/names';
import { useQuery, useSettled } from '../../state/query';
import { Button, Field, type FieldProps } from '../../ui';
import { searchFor } from '../vms/find';
import './vm-picker.css';

const OFFERED_MAX = 50;
const COUNTED_ABOVE = 5;
const LIST_HEIGHT_PX = 240;

interface Choice {
  placeholder?: string;
  /** The names to offer, instead of the VMs of this cluster. */
  among?: string[];
  /** Also takes a name that it does not offer, such as that of a deleted VM. */
  anyName?: boolean;
}

interface Offer {
  label: string;
  note?: string;
  names: string[];
}

/** The first VMs that match the text, and the number of all that do. */
function useMatches(text: string, among: string[] | undefined, isWanted: boolean) {
  const settled = useSettled(text);
  const query = { ...searchFor(settled), page_size: OFFERED_MAX };
  const load = isWanted && !among && (() => ok(api.GET('/vms', { params: { query } })));
  const { data, error, loading } = useQuery(load, [query], { live: false, keep: true });
  if (among) {
    const names = among.filter((name) => words(text).every((word) => name.toLowerCase().includes(word.toLowerCase())));
    return {
      vms: names.slice(0, OFFERED_MAX).map((name) => ({ name, note: '' })),
      total: names.length,
      isStale: false,
    };
  }
  const vms = data?.vms.map((vm) => ({ name: nameOf(vm), note: vm.pool || vm.state })) ?? [];
  return { vms, total: data?.total ?? 0, error, isStale: loading || settled !== text };
}

/** Puts the list below the input, or above it if there is no room. The dialog would clip a list that scrolls with it. */
function place(list: HTMLElement, input: HTMLElement): void {
  const { left, width, top, bottom } = input.getBoundingClientRect();
  const isAbove = innerHeight - bottom < LIST_HEIGHT_PX && top > innerHeight - bottom;
  Object.assign(list.style, {
    left: `${left}px`,
    width: `${width}px`,
    maxHeight: `${LIST_HEIGHT_PX}px`,
    top: isAbove ? 'auto' : `${bottom}px`,
    bottom: isAbove ? `${innerHeight - top}px` : 'auto',
  });
}

/** Chooses up to `max` VMs by searching as the list of VMs does. Names with commas between them can be pasted. */
export function VmPicker(props: FieldProps<string[]> & Choice & { max?: number }) {
  const { label, hint, field, value, onChange, among, anyName, max = Infinity } = props;
  const [text, setText] = useState('');
  const [isOpen, setOpen] = useState(false);
  const [active, setActive] = useState(0);
  const [listId, input, list] = [useId(), useRef<HTMLInputElement>(null), useRef<HTMLDivElement>(null)];
  const typed = text.trim();
  const { vms, total, error, isStale } = useMatches(typed, among, isOpen);

  const free = vms.filter(({ name }) => !value.includes(name));
  const offers: Offer[] = free.map(({ name, note }) => ({ label: name, note, names: [name] }));
  const isKnown = vms.some(({ name }) => name === typed);
  if (typed && total === vms.length && free.length > 1 && value.length + free.length <= max)
    offers.push({ label: `Add all ${free.length}`, names: free.map(({ name }) => name) });
  if (anyName && !isKnown && /^[\w-]+$/.test(typed)) offers.push({ label: `Use the name ${typed}`, names: [typed] });

  const add = (names: string[]) => {
    if (names.length > 0) onChange(max === 1 ? names.slice(0, 1) : [...new Set([...value, ...names])]);
    setText('');
    setOpen(false);
  };
  const onInput = (next: string) => {
    if (next.includes(',')) return add(words(next));
    setText(next);
    setActive(0);
    setOpen(true);
  };
  const onKeyDown = (event: KeyboardEvent) => {
    const offer = isStale ? undefined : offers[active];
    if (event.key === 'ArrowDown' || event.key === 'ArrowUp') {
      const step = event.key === 'ArrowDown' ? 1 : -1;
      setActive(isOpen ? (active + step + offers.length) % offers.length || 0 : 0);
      setOpen(true);
    } else if (event.key === 'Enter' && isOpen) {
      if (offer) add(offer.names);
    } else if (event.key === 'Escape' && isOpen) {
      setOpen(false);
    } else {
      return;
    }
    event.preventDefault();
  };

  // A search that is left in the input must not pass for a choice: without a VM, some requests apply to all.
  let problem = '';
  if (typed) problem = 'Choose a VM from the list, or clear the search.';
  else if (value.length > max) problem = `Choose at most ${max} VMs.`;
  useLayoutEffect(() => input.current?.setCustomValidity(problem), [problem]);
  useLayoutEffect(() => {
    const follow = () => list.current && input.current && place(list.current, input.current);
    follow();
    addEventListener('scroll', follow, true);
    return () => removeEventListener('scroll', follow, true);
  });
  useLayoutEffect(
    () => list.current?.querySelector('[aria-selected=true]')?.scrollIntoView({ block: 'nearest' }),
    [active],
  );

  let status = '';
  if (error) status = `${sentence(error.message)}. ${sentence(error.remedy)}`;
  else if (total > vms.length) status = `The first ${vms.length} of ${count(total)}. Type to narrow the list.`;
  else if (offers.length === 0) status = isStale ? 'Searching…' : `No ${vms.length > 0 ? 'other ' : ''}VM matches`;

  const remove = (name: string) => {
    onChange(value.filter((it) => it !== name));
    input.current?.focus();
  };
  return (
    <Field label={label} hint={hint} field={field}>
      {(control) => (
        <>
          <input
            {...control}
            ref={input}
            role="combobox"
            aria-expanded={isOpen}
            aria-controls={listId}
            aria-activedescendant={isOpen && offers[active] ? `${listId}-${active}` : undefined}
            autocomplete="off"
            spellcheck={false}
            required={props.required && value.length === 0}
            placeholder={(value.length === 0 && props.placeholder) || (among ? 'Search' : 'Search by name or tag:KEY')}
            value={text}
            onInput={(event) => onInput(event.currentTarget.value)}
            onKeyDown={onKeyDown}
            onClick={() => setOpen(true)}
            onBlur={() => setOpen(false)}
          />
          {isOpen && (
            <div ref={list} class="vm-offers" onMouseDown={(event) => event.preventDefault()}>
              <div id={listId} role="listbox" aria-label="Matching VMs" aria-busy={isStale}>
                {offers.map((offer, index) => (
                  <div
                    key={offer.label}
                    id={`${listId}-${index}`}
                    role="option"
                    aria-description={offer.note}
                    aria-selected={index === active}
                    onClick={() => add(offer.names)}
                  >
                    {offer.label}
                    <small aria-hidden>{offer.note}</small>
                  </div>
                ))}
              </div>
              {status && <small role="status">{status}</small>}
            </div>
          )}
          {value.length > 0 && <Chosen names={value} onRemove={remove} />}
          {value.length > COUNTED_ABOVE && <small>{count(value.length)} chosen</small>}
        </>
      )}
    </Field>
  );
}

function Chosen({ names, onRemove }: { names: string[]; onRemove: (name: string) => void }) {
  return (
    <ul class="vm-chosen" aria-label="Chosen VMs">
      {names.map((name) => (
        <li key={name}>
          {name}
          <Button small kind="quiet" icon="close" label={`Remove ${name}`} onClick={() => onRemove(name)} />
        </li>
      ))}
    </ul>
  );
}

/** Chooses one VM. The value is empty for none. */
export function OneVmPicker({ value, onChange, ...props }: FieldProps<string> & Choice) {
  return <VmPicker {...props} max={1} value={value ? [value] : []} onChange={([name = '']) => onChange(name)} />;
}
