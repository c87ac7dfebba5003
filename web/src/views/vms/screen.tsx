import RFB from '@novnc/novnc';
import { useEffect, useRef, useState } from 'preact/hooks';
import { errorFromBody } from '../../api/error';
import type { Schema, Vm } from '../../api/types';
import { nameOf } from '../../parts/names';
import { path } from '../../state/router';
import { act } from '../../state/toasts';
import { Button, Menu, Select } from '../../ui';
import { keepConnected, LinkStatus, type Link } from './link';
import { isUp } from './requests';
import './screen.css';

/** Its X11 keysym, and its `KeyboardEvent.code`. */
type Key = [number, string];

const CTRL: Key = [0xffe3, 'ControlLeft'];
const ALT: Key = [0xffe9, 'AltLeft'];
const functionKey = (number: number): Key => [0xffbd + number, `F${number}`];
const CHORDS: [string, Key[]][] = [
  ['Ctrl+Alt+Del', [CTRL, ALT, [0xffff, 'Delete']]],
  ...[1, 2, 4, 7].map((number): [string, Key[]] => [`Ctrl+Alt+F${number}`, [CTRL, ALT, functionKey(number)]]),
  ['Alt+Tab', [ALT, [0xff09, 'Tab']]],
  ['Windows key', [[0xffeb, 'MetaLeft']]],
  ['Ctrl+]', [CTRL, [0x5d, 'BracketRight']]],
];
const SIZES = [
  ['fit', 'Fit to window'],
  ['actual', 'Actual size'],
] as const;

/** Shows the screen in `element`. `onViewer` gets each viewer once it is connected, and nothing when it has ended. */
function attach(element: HTMLElement, vm: Vm, link: Link, onViewer: (viewer?: RFB) => void): () => void {
  return keepConnected(path`/vms/${vm.id}/vnc`, link, (socket, onHealthy) => {
    const viewer = new RFB(element, socket);
    viewer.background = 'none';
    const canvas = element.lastElementChild?.querySelector('canvas');
    if (canvas) {
      canvas.tabIndex = 0;
      canvas.role = 'application';
      canvas.ariaLabel = `Screen of ${nameOf(vm)}. Keys go to the guest; press Control and ] to leave.`;
    }
    viewer.addEventListener('connect', () => {
      onHealthy();
      link.onOpen(true);
      onViewer(viewer);
    });
    viewer.addEventListener('disconnect', () => onViewer());
    // RFB is in the binary frames, and noVNC ignores the others.
    socket.addEventListener('message', ({ data }: MessageEvent<unknown>) => {
      if (typeof data !== 'string') return;
      const frame = JSON.parse(data) as Schema<'VncOutput'> | { error: unknown };
      link.onNotice('error' in frame ? errorFromBody(frame).message : frame.notice);
    });
    return () => viewer.disconnect();
  });
}

function press(viewer: RFB, keys: Key[]): void {
  for (const [keysym, code] of keys) viewer.sendKey(keysym, code, true);
  for (const [keysym, code] of keys.toReversed()) viewer.sendKey(keysym, code, false);
  viewer.focus({ preventScroll: true });
}

export function VmScreen({ vm }: { vm: Vm }) {
  const card = useRef<HTMLElement>(null);
  const picture = useRef<HTMLDivElement>(null);
  const [viewer, onViewer] = useState<RFB>();
  const [size, setSize] = useState('fit');
  const [open, onOpen] = useState(false);
  const [notice, onNotice] = useState('');
  const up = useRef(false);
  up.current = isUp(vm);

  useEffect(() => {
    const link = { wanted: () => up.current, onOpen, onNotice };
    return picture.current ? attach(picture.current, vm, link, onViewer) : undefined;
  }, [vm.id]);
  useEffect(() => {
    if (viewer) viewer.scaleViewport = size === 'fit';
  }, [viewer, size]);

  // The guest gets the Tab key, so the keyboard needs another way out.
  const leave = (event: KeyboardEvent) => {
    if (!event.ctrlKey || event.altKey || event.key !== ']') return;
    event.preventDefault();
    event.stopPropagation();
    card.current?.querySelector('select')?.focus();
  };
  // noVNC releases held keys only when the whole window loses the focus.
  const releaseKeys = () => dispatchEvent(new Event('blur'));
  const toggleFullScreen = async () => {
    await (document.fullscreenElement ? document.exitFullscreen() : card.current?.requestFullscreen());
    viewer?.focus({ preventScroll: true });
  };

  return (
    <section ref={card} class="card vm-screen" aria-label="Screen">
      <div class="toolbar">
        <LinkStatus vm={vm} open={open} notice={notice} />
        <small class="push">
          <kbd>Ctrl ]</kbd> leaves the screen
        </small>
        <Select label="Size" options={SIZES} value={size} onChange={setSize} />
        <Menu
          label="Send keys"
          items={CHORDS.map(([label, keys]) => ({ label, onSelect: () => viewer && press(viewer, keys) }))}
        >
          Send keys
        </Menu>
        <Button onClick={() => act(toggleFullScreen)}>Full screen</Button>
      </div>
      <div ref={picture} class="picture" onKeyDownCapture={leave} onFocusOut={releaseKeys} />
    </section>
  );
}
