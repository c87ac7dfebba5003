import { useEffect, useRef, useState } from 'preact/hooks';
import { api, BASE, ok } from '../../api/client';
import { errorFromBody } from '../../api/error';
import type { Schema, Vm } from '../../api/types';
import { bytes, fromHex, toHex } from '../../format';
import { nameOf } from '../../parts/names';
import { path } from '../../state/router';
import { act } from '../../state/toasts';
import { Badge, Button, Select } from '../../ui';
import { about, isUp } from './requests';
import { openTerminal } from './xterm';

const RETRY_MS = 1000;
const RETRY_MAX_MS = 10_000;
const INPUT_FRAME_BYTES = 4096;
const PORTS = [
  ['', 'Serial port'],
  ['hvc0', 'Virtio console'],
] as const;

interface Link {
  /** Whether there is a guest to connect to. */
  wanted: () => boolean;
  onOpen: (open: boolean) => void;
  onNotice: (text: string) => void;
}

/** Connects a new terminal to a console, and again whenever the connection ends. Returns what ends that. */
function attach(element: HTMLElement, url: string, link: Link): () => void {
  const { terminal, dispose } = openTerminal(element);
  let socket: WebSocket | undefined;
  let timer: number | undefined;
  let pauseMs = RETRY_MS;

  const connect = () => {
    if (!link.wanted()) {
      timer = setTimeout(connect, RETRY_MS / 4);
      return;
    }
    let isFirst = true;
    socket = new WebSocket(url);
    socket.onopen = () => link.onOpen(true);
    socket.onmessage = ({ data }: MessageEvent<string>) => {
      const frame = JSON.parse(data) as Schema<'ConsoleOutputFrame'> | { error: unknown };
      if ('error' in frame) return link.onNotice(errorFromBody(frame).message);
      if (frame.notice) link.onNotice(frame.notice);
      if (frame.dropped) link.onNotice(`${bytes(frame.dropped)} of output were skipped`);
      if (!frame.data) return;
      // A new connection repeats the recent output.
      if (isFirst) {
        terminal.reset();
        link.onNotice('');
      }
      [isFirst, pauseMs] = [false, RETRY_MS];
      terminal.write(fromHex(frame.data));
    };
    socket.onclose = () => {
      link.onOpen(false);
      timer = setTimeout(connect, pauseMs);
      pauseMs = Math.min(pauseMs * 2, RETRY_MAX_MS);
    };
  };
  terminal.onData((text) => {
    const input = new TextEncoder().encode(text);
    for (let at = 0; at < input.length && socket?.readyState === WebSocket.OPEN; at += INPUT_FRAME_BYTES) {
      socket.send(JSON.stringify({ data: toHex(input.subarray(at, at + INPUT_FRAME_BYTES)) }));
    }
  });
  connect();

  return () => {
    clearTimeout(timer);
    if (socket) socket.onclose = socket.onmessage = socket.onopen = null;
    socket?.close();
    link.onOpen(false);
    dispose();
  };
}

async function downloadLog(vm: Vm, hvc0: boolean): Promise<void> {
  const { parts } = await ok(api.GET('/vms/{vm}/console-log', { params: { ...about(vm).params, query: { hvc0 } } }));
  const link = document.createElement('a');
  link.href = URL.createObjectURL(new Blob(parts.map((part) => fromHex(part.data))));
  link.download = `${nameOf(vm)}-console.log`;
  link.click();
  URL.revokeObjectURL(link.href);
}

export function VmTerminal({ vm }: { vm: Vm }) {
  const screen = useRef<HTMLDivElement>(null);
  const [port, setPort] = useState('');
  const [open, onOpen] = useState(false);
  const [notice, onNotice] = useState('');
  const up = useRef(false);
  up.current = isUp(vm);

  useEffect(() => {
    const url = `${location.origin.replace('http', 'ws')}${BASE}${path`/vms/${vm.id}/console?hvc0=${`${!!port}`}`}`;
    return screen.current ? attach(screen.current, url, { wanted: () => up.current, onOpen, onNotice }) : undefined;
  }, [vm.id, port]);

  return (
    <section class="card terminal" aria-label="Console">
      <div class="toolbar">
        <span role="status" class="row">
          {open && <Badge tone="ok">Connected{vm.node && ` on ${vm.node}`}</Badge>}
          {!open && (up.current ? <Badge tone="busy">Connecting</Badge> : <Badge>Waiting for the VM to run</Badge>)}
          <span class="muted">{notice}</span>
        </span>
        <small class="push">
          <kbd>Ctrl ]</kbd> leaves the terminal
        </small>
        <Select label="Port" options={PORTS} value={port} onChange={setPort} />
        <Button icon="download" label="Download the console log" onClick={() => act(() => downloadLog(vm, !!port))} />
      </div>
      <div class="screen">
        <div ref={screen} />
      </div>
    </section>
  );
}
