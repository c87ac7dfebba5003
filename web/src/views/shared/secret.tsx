import type { ComponentChildren } from 'preact';
import { CopyButton, Dialog, Notice, openDialog } from '../../ui';
import './shared.css';

export function Secret({ label, value }: { label: string; value: string }) {
  return (
    <div class="secret" role="group" aria-label={label}>
      <code>{value}</code>
      <CopyButton text={value} label={`Copy the ${label.toLowerCase()}`} />
    </div>
  );
}

/** Shows a secret that the cluster cannot show again. `usage` says what to do with it. */
export function showSecret(title: string, label: string, value: string, usage: ComponentChildren): void {
  openDialog(
    <Dialog title={title}>
      <Notice tone="warn">Copy the {label.toLowerCase()} now. It is shown only this once.</Notice>
      <Secret label={label} value={value} />
      <p>{usage}</p>
    </Dialog>,
  );
}

/** Hands a file to the browser's downloads. */
export function saveFile(name: string, parts: BlobPart[]): void {
  const link = document.createElement('a');
  link.href = URL.createObjectURL(new Blob(parts));
  link.download = name;
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), 60_000);
}
