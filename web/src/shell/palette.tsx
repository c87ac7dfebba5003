import { useEffect, useState } from 'preact/hooks';
import { api, ok } from '../api/client';
import { nameOf } from '../parts/names';
import { useQuery, useSettled } from '../state/query';
import { navigate, path } from '../state/router';
import { can, canAnywhere } from '../state/session';
import { Icon, Modal, openDialog, useClose, type IconName } from '../ui';
import { ROUTES } from './routes';

const SHOWN_PER_KIND = 6;

interface Target {
  label: string;
  icon: IconName;
  href: string;
  note?: string;
}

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

function useTargets(text: string): Target[] {
  const search = useSettled(text);
  const findVms = () => ok(api.GET('/vms', { params: { query: { search, page_size: SHOWN_PER_KIND } } }));
  const vms = useQuery(!!search && canAnywhere('vm.view') && findVms, [search], { live: false }).data?.vms ?? [];
  const nodes = useQuery(can('cluster.view') && (() => ok(api.GET('/nodes'))), [], { live: false }).data?.nodes ?? [];
  const matches = (name: string) => name.toLowerCase().includes(text.toLowerCase());
  const views = ROUTES.filter((route) => route.allowed() && matches(route.label));
  return [
    ...views.map(({ label, icon, name }) => ({ label, icon, href: `/${name}` })),
    ...nodes
      .filter((node) => text && matches(node.name))
      .slice(0, SHOWN_PER_KIND)
      .map(({ name, phase }): Target => ({ label: name, icon: 'node', href: path`/nodes/${name}`, note: phase })),
    ...vms.map((vm): Target => ({ label: nameOf(vm), icon: 'vm', href: path`/vms/${nameOf(vm)}`, note: vm.state })),
  ];
}

function Palette() {
  const close = useClose();
  const [text, setText] = useState('');
  const [position, setPosition] = useState(0);
  const targets = useTargets(text.trim());
  const active = Math.min(position, targets.length - 1);
  const go = (target: Target | undefined) => {
    if (!target) return;
    close();
    navigate(target.href);
  };
  const onKeyDown = (event: KeyboardEvent) => {
    const step = { ArrowDown: 1, ArrowUp: -1, Enter: 0 }[event.key];
    if (step === undefined) return;
    event.preventDefault();
    if (step === 0) go(targets[active]);
    else setPosition((active + step + targets.length) % targets.length || 0);
  };
  useEffect(() => document.getElementById(`target-${active}`)?.scrollIntoView({ block: 'nearest' }), [active]);

  return (
    <Modal title="Go to">
      <div class="palette">
        <input
          type="text"
          role="combobox"
          aria-label="View, VM or node"
          aria-expanded={targets.length > 0}
          aria-controls="targets"
          aria-activedescendant={active >= 0 ? `target-${active}` : undefined}
          placeholder="A view, a VM or a node"
          maxLength={200}
          value={text}
          onKeyDown={onKeyDown}
          onInput={(event) => {
            setText(event.currentTarget.value);
            setPosition(0);
          }}
        />
        <ul id="targets" role="listbox" aria-label="Results" hidden={targets.length === 0}>
          {targets.map((target, index) => (
            <li
              key={target.href}
              id={`target-${index}`}
              role="option"
              aria-selected={index === active}
              onClick={() => go(target)}
            >
              <Icon name={target.icon} />
              {target.label}
              <small class="push">{target.note}</small>
            </li>
          ))}
        </ul>
        {targets.length === 0 && <p class="muted">Nothing matches.</p>}
      </div>
    </Modal>
  );
}
