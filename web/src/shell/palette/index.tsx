import { useEffect, useState } from 'preact/hooks';
import { useQuery } from '../../state/query';
import { toastError } from '../../state/toasts';
import { Loaded, Modal, openDialog, useClose } from '../../ui';
import type { Target } from './match';

export function openPalette(): void {
  openDialog(<Palette />);
}

/** Ctrl+K opens the palette. `/` goes to the page's search field, or also opens it. */
export function useShortcuts(): void {
  useEffect(() => {
    const onKeyDown = (event: KeyboardEvent) => {
      const isIn = (selector: string) => event.target instanceof Element && event.target.closest(selector);
      const slash = event.key === '/' && !isIn('input:not([type=checkbox]), textarea, select');
      const palette = event.key === 'k' && (event.ctrlKey || event.metaKey);
      if (!(slash || palette) || isIn('dialog, .xterm, .vm-screen canvas')) return;
      event.preventDefault();
      const field = slash && document.querySelector<HTMLElement>('main input[type=search]');
      if (field) field.focus();
      else openPalette();
    };
    addEventListener('keydown', onKeyDown);
    return () => removeEventListener('keydown', onKeyDown);
  }, []);
}

/** The field is in the first load, so that it loses no key while the rest arrives. */
function Palette() {
  const close = useClose();
  const code = useQuery(() => import('./results'), [], { live: false });
  const [input, setInput] = useState({ text: '', position: 0, isSubmitted: false });
  const [activeId, setActiveId] = useState<string>();
  const choose = (target: Target | undefined) => {
    if (!target) return setInput({ ...input, isSubmitted: false });
    close();
    Promise.resolve().then(target.run).catch(toastError);
  };
  const onKeyDown = (event: KeyboardEvent) => {
    const step = { ArrowDown: 1, ArrowUp: -1, Enter: 0 }[event.key];
    if (step === undefined) return;
    event.preventDefault();
    setInput((old) => ({ ...old, position: old.position + step, isSubmitted: step === 0 }));
  };
  return (
    <Modal title="Go to">
      <div class="palette">
        <input
          type="text"
          role="combobox"
          aria-label="Name, view or action"
          aria-expanded={!!activeId}
          aria-controls="targets"
          aria-activedescendant={activeId}
          placeholder="A name, a view, or an action such as “migrate web-1”"
          maxLength={200}
          value={input.text}
          onKeyDown={onKeyDown}
          onInput={(event) => setInput({ text: event.currentTarget.value, position: 0, isSubmitted: false })}
        />
        <Loaded query={code}>
          {({ Results }) => <Results {...input} text={input.text.trim()} onChoose={choose} onActive={setActiveId} />}
        </Loaded>
      </div>
    </Modal>
  );
}
