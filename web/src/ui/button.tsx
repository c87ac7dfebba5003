import type { ComponentChildren } from 'preact';
import { useId, useRef } from 'preact/hooks';
import { toast, act } from '../state/toasts';
import { Icon, type IconName } from './icon';

interface ButtonProps {
  kind?: 'plain' | 'primary' | 'danger' | 'quiet';
  small?: boolean;
  icon?: IconName;
  /** The name of a button that has only an icon. */
  label?: string;
  /** Makes it a link. */
  href?: string;
  submit?: boolean;
  disabled?: boolean;
  busy?: boolean;
  onClick?: () => void;
  children?: ComponentChildren;
}

function classes({ kind = 'plain', small, children }: ButtonProps): string {
  return `button ${kind}${small ? ' small' : ''}${children ? '' : ' square'}`;
}

export function Button(props: ButtonProps) {
  const { href, submit, disabled, busy, label, onClick, children } = props;
  const icon = busy ? 'busy' : props.icon;
  const shared = { class: classes(props), 'aria-label': label, title: label };
  const content = [icon && <Icon name={icon} />, children];
  return href ? (
    <a {...shared} href={href}>
      {content}
    </a>
  ) : (
    <button {...shared} type={submit ? 'submit' : 'button'} disabled={disabled} aria-busy={busy} onClick={onClick}>
      {content}
    </button>
  );
}

export function CopyButton({ text, label = 'Copy' }: { text: string; label?: string }) {
  const copy = () => act(() => navigator.clipboard.writeText(text).then(() => toast('Copied')));
  return <Button kind="quiet" small icon="copy" label={label} onClick={copy} />;
}

export interface MenuItem {
  label: string;
  icon?: IconName;
  danger?: boolean;
  /** Makes it one of several choices. */
  checked?: boolean;
  onSelect: () => void;
}

interface MenuProps extends Pick<ButtonProps, 'kind' | 'small' | 'icon' | 'children'> {
  label: string;
  /** False entries are left out, so write `can(…) && {…}`. Without any item there is no menu. */
  items: (MenuItem | false)[];
}

const MENU_GAP = 4;

export function Menu({ label, items, icon, ...look }: MenuProps) {
  const id = useId();
  const button = useRef<HTMLButtonElement>(null);
  const list = useRef<HTMLDivElement>(null);
  const shown = items.filter((item) => item !== false);
  if (shown.length === 0) return null;

  const open = (event: Event) => {
    if (!button.current || !list.current) return;
    event.preventDefault();
    if (!list.current.togglePopover()) return;
    follow();
    list.current.querySelector('button')?.focus();
  };
  // The button moves when the page scrolls or rows change, and the menu must not end up beside another row.
  const follow = () => {
    if (!button.current || !list.current?.matches(':popover-open')) return;
    const anchor = button.current.getBoundingClientRect();
    const { offsetWidth, offsetHeight, style } = list.current;
    const fitsBelow = anchor.bottom + offsetHeight + MENU_GAP < innerHeight;
    style.top = `${fitsBelow ? anchor.bottom + MENU_GAP : Math.max(0, anchor.top - offsetHeight - MENU_GAP)}px`;
    style.left = `${anchor.right > offsetWidth ? anchor.right - offsetWidth : anchor.left}px`;
    requestAnimationFrame(follow);
  };
  const close = () => {
    list.current?.hidePopover();
    button.current?.focus();
  };
  const onKeyDown = (event: KeyboardEvent) => {
    if (event.key === 'Tab') close();
    const entries = [...(list.current?.querySelectorAll('button') ?? [])];
    const at = entries.findIndex((entry) => entry === document.activeElement);
    const next = { ArrowDown: (at + 1) % entries.length, ArrowUp: at - 1, Home: 0, End: -1 }[event.key];
    if (next === undefined) return;
    event.preventDefault();
    entries.at(next)?.focus();
  };

  return (
    <>
      <button
        ref={button}
        type="button"
        class={classes({ kind: look.children ? 'plain' : 'quiet', ...look })}
        aria-label={look.children ? undefined : label}
        aria-haspopup="menu"
        popovertarget={id}
        onClick={open}
      >
        {(icon ?? !look.children) && <Icon name={icon ?? 'more'} />}
        {look.children}
        {look.children && <Icon name="down" />}
      </button>
      <div ref={list} id={id} class="menu" popover="auto" role="menu" aria-label={label} onKeyDown={onKeyDown}>
        {shown.map((item) => (
          <button
            key={item.label}
            type="button"
            role={item.checked === undefined ? 'menuitem' : 'menuitemradio'}
            aria-checked={item.checked}
            class={item.danger ? 'tone-error' : undefined}
            onClick={() => {
              close();
              item.onSelect();
            }}
          >
            {item.icon && <Icon name={item.icon} />}
            {item.label}
            {item.checked && <Icon name="check" />}
          </button>
        ))}
      </div>
    </>
  );
}
