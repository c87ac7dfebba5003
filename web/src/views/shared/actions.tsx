import type { ComponentChildren } from 'preact';
import { ok } from '../../api/client';
import { navigate } from '../../state/router';
import { Button, Confirm, Menu, openDialog, type IconName, type MenuItem } from '../../ui';

/** The button that opens a view's main dialog. It is hidden unless the user is `allowed` to. */
export function AddButton({
  allowed = true,
  icon = 'plus',
  small,
  dialog,
  children,
}: {
  allowed?: boolean;
  small?: boolean;
  icon?: IconName;
  dialog: ComponentChildren;
  children: string;
}) {
  if (!allowed) return null;
  return (
    <Button kind="primary" small={small} icon={icon} onClick={() => openDialog(dialog)}>
      {children}
    </Button>
  );
}

export function dialogItem(label: string, icon: IconName, dialog: ComponentChildren): MenuItem {
  return { label: `${label}…`, icon, onSelect: () => openDialog(dialog) };
}

interface Danger {
  action: string;
  /** What the action is done to, such as `network lan`. */
  subject: string;
  consequence: ComponentChildren;
  run: () => Promise<unknown>;
  icon?: IconName;
  /** The name that must be typed, if data is lost. */
  typed?: string;
}

/** A menu item that shows its consequence first. */
export function confirmItem({ action, subject, consequence, run, icon = 'trash', typed }: Danger): MenuItem {
  const dialog = (
    <Confirm title={`${action} ${subject}?`} action={action} typed={typed} onSubmit={run}>
      {consequence}
    </Confirm>
  );
  return { ...dialogItem(action, icon, dialog), danger: true };
}

/** The last column of a table: a menu for each row. */
export function rowMenu<Row>(name: (row: Row) => string, items: (row: Row) => (MenuItem | false)[]) {
  return {
    title: 'Actions',
    kind: 'actions' as const,
    cell: (row: Row) => <Menu small label={`Actions for ${name(row)}`} items={items(row)} />,
  };
}

/** Menu items as buttons. */
export function Buttons({ items, small }: { items: (MenuItem | false)[]; small?: boolean }) {
  return (
    <>
      {items
        .filter((item) => item !== false)
        .map(({ label, icon, danger, onSelect }) => (
          <Button key={label} small={small} icon={icon} kind={danger ? 'danger' : 'plain'} onClick={onSelect}>
            {label}
          </Button>
        ))}
    </>
  );
}

/** Shows the page of the task that a reply names, if it names one. */
export async function followTask(call: Promise<{ data?: { task: number } }>): Promise<void> {
  const { task } = await ok(call);
  if (task) navigate(`/tasks/${task}`);
}
