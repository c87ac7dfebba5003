import { createContext, type ComponentChildren } from 'preact';
import { useContext, useId, useState } from 'preact/hooks';
import { toApiError, type ApiError } from '../api/error';
import { Icon } from './icon';

export interface Bound<T> {
  value: T;
  onChange: (value: T) => void;
  /** The name of the request's field that gets the value. An error that names this field marks the control. */
  field?: string;
}

export interface FieldProps<T> extends Bound<T> {
  label: string;
  hint?: ComponentChildren;
  required?: boolean;
  disabled?: boolean;
}

/** The values of a form: `<TextField label="Name" {...bind('name')} />`. A key is also the name of its `field`. */
export function useForm<Values extends object>(initial: Values) {
  const [values, setValues] = useState(initial);
  const set = (change: Partial<Values>) => setValues((old) => ({ ...old, ...change }));
  const bind = <Key extends keyof Values>(key: Key): Bound<Values[Key]> => ({
    field: String(key),
    value: values[key],
    onChange: (value) => setValues((old) => ({ ...old, [key]: value })),
  });
  return { values, set, bind };
}

/** The submit handler of a form, which runs one request at a time and keeps its error. */
export function useSubmit(run: () => Promise<unknown>) {
  const [state, setState] = useState<{ busy: boolean; error?: ApiError }>({ busy: false });
  const onSubmit = (event: Event) => {
    event.preventDefault();
    if (state.busy) return;
    setState({ busy: true });
    Promise.resolve()
      .then(run)
      .then(
        () => setState({ busy: false }),
        (error: unknown) => setState({ busy: false, error: toApiError(error) }),
      );
  };
  return { ...state, onSubmit };
}

/** The error of the surrounding form, and the ID of the element that shows it. */
export const FormError = createContext<{ error?: ApiError; id?: string }>({});

/** The attributes of a control that the form's error blames, and handlers that end that when the user edits it. */
function useBlame(field: string | undefined) {
  const { error, id } = useContext(FormError);
  const [answered, setAnswered] = useState<ApiError>();
  const isBlamed = !!field && error !== answered && error?.blames(field);
  return {
    blame: isBlamed ? { 'aria-invalid': true, 'aria-describedby': id } : undefined,
    edits: {
      // A checkbox or a list reports its value only with `change`. Rendering before that would undo the choice.
      onInput: ({ target }: Event) => (target as Element).matches('select, [type=checkbox]') || setAnswered(error),
      onChange: () => setAnswered(error),
    },
  };
}

interface Control {
  id: string;
  'aria-describedby'?: string;
  'aria-invalid'?: boolean;
}

/** A label and a hint around any control. */
export function Field(props: {
  label: string;
  hint?: ComponentChildren;
  field?: string;
  children: (control: Control) => ComponentChildren;
}) {
  const id = useId();
  const hintId = props.hint ? `${id}-hint` : undefined;
  const { blame, edits } = useBlame(props.field);
  return (
    <div class="field" {...edits}>
      <label for={id}>{props.label}</label>
      {props.children({ id, 'aria-describedby': hintId, ...blame })}
      {props.hint && <small id={hintId}>{props.hint}</small>}
    </div>
  );
}

interface TextProps extends FieldProps<string> {
  type?: 'text' | 'password' | 'url' | 'email' | 'time' | 'datetime-local';
  placeholder?: string;
  pattern?: string;
  minLength?: number;
  maxLength?: number;
  autocomplete?: string;
  autofocus?: boolean;
  inputMode?: 'numeric';
}

export function TextField({ label, hint, field, onChange, type = 'text', ...input }: TextProps) {
  // Preact's types accept each of these input types, but not their union.
  const inputType = type as 'text';
  return (
    <Field label={label} hint={hint} field={field}>
      {(control) => (
        <input
          autocomplete="off"
          spellcheck={false}
          {...control}
          {...input}
          type={inputType}
          onInput={(event) => onChange(event.currentTarget.value)}
        />
      )}
    </Field>
  );
}

export function TextArea({
  label,
  hint,
  field,
  onChange,
  ...area
}: FieldProps<string> & { rows?: number; placeholder?: string }) {
  return (
    <Field label={label} hint={hint} field={field}>
      {(control) => (
        <textarea
          rows={3}
          spellcheck={false}
          {...control}
          {...area}
          onInput={(event) => onChange(event.currentTarget.value)}
        />
      )}
    </Field>
  );
}

interface NumberProps extends FieldProps<number> {
  min?: number;
  max?: number;
  step?: number | 'any';
  placeholder?: string;
}

/** An empty field counts as 0. With a placeholder, 0 is shown as empty. */
export function NumberField({ label, hint, field, value, onChange, ...input }: NumberProps) {
  const [typed, setTyped] = useState<string>();
  const formatted = value === 0 && input.placeholder ? '' : String(value);
  return (
    <Field label={label} hint={hint} field={field}>
      {(control) => (
        <input
          type="number"
          min={0}
          {...control}
          {...input}
          value={typed !== undefined && Number(typed) === value ? typed : formatted}
          onInput={({ currentTarget }) => {
            setTyped(currentTarget.value);
            onChange(Number(currentTarget.value));
          }}
        />
      )}
    </Field>
  );
}

/** A value that is its own label, or `[value, label]`. */
export type Option = string | readonly [string, string];

function pair(option: Option): readonly [string, string] {
  return typeof option === 'string' ? [option, option] : option;
}

/** A choice without a visible label, for a toolbar. */
export function Select<Value extends string>({
  label,
  options,
  onChange,
  ...select
}: Bound<Value> & { label?: string; options: readonly Option[] }) {
  return (
    <select aria-label={label} {...select} onChange={(event) => onChange(event.currentTarget.value as Value)}>
      {options.map(pair).map(([value, text]) => (
        <option key={value} value={value}>
          {text}
        </option>
      ))}
    </select>
  );
}

export function SelectField<Value extends string>({
  label,
  hint,
  field,
  ...select
}: FieldProps<Value> & { options: readonly Option[] }) {
  return (
    <Field label={label} hint={hint} field={field}>
      {(control) => <Select {...control} {...select} />}
    </Field>
  );
}

export function Checkbox({ label, hint, field, value, onChange, ...input }: FieldProps<boolean>) {
  const { blame, edits } = useBlame(field);
  return (
    <label class="checkbox" {...edits}>
      <input
        type="checkbox"
        {...blame}
        {...input}
        checked={value}
        onChange={(event) => onChange(event.currentTarget.checked)}
      />
      <span>
        {label}
        {hint && <small>{hint}</small>}
      </span>
    </label>
  );
}

/** Any number of the options, in the order in which they were chosen. */
export function CheckList({
  label,
  hint,
  field,
  options,
  value,
  onChange,
}: FieldProps<string[]> & { options: readonly Option[] }) {
  const { blame, edits } = useBlame(field);
  return (
    <fieldset class="field" tabIndex={blame && -1} {...blame} {...edits}>
      <legend>{label}</legend>
      <div class="check-list">
        {options.map(pair).map(([option, text]) => (
          <Checkbox
            key={option}
            label={text}
            value={value.includes(option)}
            onChange={(on) => onChange(on ? [...value, option] : value.filter((it) => it !== option))}
          />
        ))}
      </div>
      {hint && <small>{hint}</small>}
    </fieldset>
  );
}

/** The key `/` moves the focus to the page's search field. */
export function SearchField({ label, value, onChange }: Bound<string> & { label: string }) {
  return (
    <span class="search">
      <Icon name="search" />
      <input
        type="search"
        aria-label={label}
        placeholder={label}
        maxLength={200}
        value={value}
        onInput={(event) => onChange(event.currentTarget.value)}
      />
    </span>
  );
}
