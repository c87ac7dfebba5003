import { createContext, type ComponentChildren } from 'preact';
import { useContext, useEffect, useId, useLayoutEffect, useRef, useState } from 'preact/hooks';
import { refresh } from '../state/live';
import { createStore, useStore } from '../state/store';
import { toastError } from '../state/toasts';
import { isPending, works } from '../state/work';
import { Button } from './button';
import { FormError, TextField, useSubmit } from './fields';
import { ErrorNotice } from './status';

const dialogs = createStore<{ id: number; content: ComponentChildren }[]>([]);
const Close = createContext<() => void>(() => undefined);
let lastId = 0;

/** Shows a component that renders a `Dialog`, `FormDialog` or `Confirm`. */
export function openDialog(content: ComponentChildren): void {
  dialogs.set([...dialogs.get(), { id: ++lastId, content }]);
}

/** Closes the dialog that the calling component is in. */
export function useClose(): () => void {
  return useContext(Close);
}

export function Dialogs() {
  useLayoutEffect(() => () => dialogs.set([]), []);
  return (
    <>
      {useStore(dialogs).map(({ id, content }) => (
        <Close.Provider key={id} value={() => dialogs.set(dialogs.get().filter((it) => it.id !== id))}>
          {content}
        </Close.Provider>
      ))}
    </>
  );
}

interface DialogProps {
  title: string;
  wide?: boolean;
  children?: ComponentChildren;
}

/** A native modal dialog. The focus starts at its first field, and returns to where it was. */
export function Modal({ title, wide, children }: DialogProps) {
  const id = useId();
  const close = useClose();
  const ref = useRef<HTMLDialogElement>(null);
  useLayoutEffect(() => {
    const dialog = ref.current;
    dialog?.showModal();
    dialog?.querySelector<HTMLElement>(':is(input, select, textarea):enabled')?.focus();
    dialog?.addEventListener('close', close);
    return () => {
      // One component may replace its dialog with another, which must stay open.
      dialog?.removeEventListener('close', close);
      dialog?.close();
    };
  }, []);
  return (
    <dialog ref={ref} class={wide ? 'wide' : undefined} aria-labelledby={id}>
      <div class="dialog-head">
        <h2 id={id}>{title}</h2>
        <Button kind="quiet" small icon="close" label="Close dialog" onClick={close} />
      </div>
      {children}
    </dialog>
  );
}

/** A dialog that only informs. */
export function Dialog({ children, ...modal }: DialogProps) {
  const close = useClose();
  return (
    <Modal {...modal}>
      <div class="dialog-body" tabIndex={0}>
        {children}
      </div>
      <div class="dialog-foot">
        <Button onClick={close}>Close</Button>
      </div>
    </Modal>
  );
}

interface FormDialogProps extends DialogProps {
  /** The label of the button that submits. */
  action: string;
  danger?: boolean;
  disabled?: boolean;
  /** For a step of a wizard: success does not close the dialog. */
  staysOpen?: boolean;
  /** Adds a button that leads to the previous step. */
  onBack?: () => void;
  /**
   * The dialog closes if this succeeds, and otherwise shows the error and marks its field. If it was closed meanwhile,
   * a toast shows the error.
   */
  onSubmit: () => Promise<unknown>;
}

export function FormDialog({
  action,
  danger,
  disabled,
  staysOpen,
  onBack,
  onSubmit,
  children,
  ...modal
}: FormDialogProps) {
  const close = useClose();
  const isOpen = useRef(true);
  useLayoutEffect(() => () => void (isOpen.current = false), []);
  const fail = (error: unknown) => {
    if (isOpen.current) throw error;
    toastError(error, modal.title);
  };
  const submit = useSubmit(() =>
    onSubmit()
      .then(staysOpen ? undefined : close, fail)
      .finally(refresh),
  );
  const hasWork = useStore(works).some(isPending) && submit.busy;
  const [errorId, body] = [useId(), useRef<HTMLDivElement>(null)];
  // The fields learn of the error only after this component's layout effects.
  useEffect(() => {
    const blamed = body.current?.querySelector<HTMLElement>('[aria-invalid]');
    blamed?.closest('details')?.setAttribute('open', '');
    blamed?.focus();
    blamed?.scrollIntoView({ block: 'center' });
  }, [submit.error]);
  return (
    <Modal {...modal}>
      <form onSubmit={submit.onSubmit}>
        <div ref={body} class="dialog-body" tabIndex={0}>
          <FormError.Provider value={{ error: submit.error, id: errorId }}>{children}</FormError.Provider>
        </div>
        <div id={errorId} class="dialog-error">
          <ErrorNotice error={submit.error} />
        </div>
        <div class="dialog-foot">
          <Button onClick={close}>{hasWork ? 'Continue in the background' : 'Cancel'}</Button>
          {onBack && (
            <Button disabled={submit.busy} onClick={onBack}>
              Back
            </Button>
          )}
          <Button submit kind={danger ? 'danger' : 'primary'} busy={submit.busy} disabled={disabled}>
            {action}
          </Button>
        </div>
      </form>
    </Modal>
  );
}

/** Asks before a dangerous action. The children state its consequence. With `typed`, the user must type that name. */
export function Confirm({ typed, disabled, children, ...form }: FormDialogProps & { typed?: string }) {
  const [text, setText] = useState('');
  return (
    <FormDialog danger {...form} disabled={!!disabled || (!!typed && text !== typed)}>
      {typeof children === 'string' ? <p>{children}</p> : children}
      {typed && <TextField label={`Type ${typed} to confirm`} value={text} onChange={setText} />}
    </FormDialog>
  );
}
