import { useEffect, useRef, useState } from 'preact/hooks';
import { api, ok } from '../../api/client';
import { errorFromBody } from '../../api/error';
import type { Schema, Vm } from '../../api/types';
import { bytes, fromHex, toHex } from '../../format';
import { nameOf } from '../../parts/names';
import { path } from '../../state/router';
import { act } from '../../state/toasts';
import { Button, Select } from '../../ui';
import { keepConnected, LinkStatus, type Link } from './link';
import { about, isUp } from './requests';
import { openTerminal } from './xterm';

const INPUT_FRAME_BYTES = 4096;
const PORTS = [
  ['', 'Serial port'],
  ['hvc0', 'Virtio console'],
] as const;

/** Connects a new terminal to a console. Returns what ends that. */
function attach(element: HTMLElement, route: string, link: Link): () => void {
  const { terminal, dispose } = openTerminal(element);
  let current: WebSocket | undefined;

  const disconnect = keepConnected(route, link, (socket, onHealthy) => {
    let isFirst = true;
    current = socket;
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
        onHealthy();
      }
      isFirst = false;
      terminal.write(fromHex(frame.data));
    };
    return () => {
      socket.onmessage = socket.onopen = null;
      socket.close();
    };
  });
  terminal.onData((text) => {
    const input = new TextEncoder().encode(text);
    for (let at = 0; at < input.length && current?.readyState === WebSocket.OPEN; at += INPUT_FRAME_BYTES) {
      current.send(JSON.stringify({ data: toHex(input.subarray(at, at + INPUT_FRAME_BYTES)) }));
    }
  });

  return () => {
    disconnect();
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
    const socketRoute = path`/vms/${vm.id}/console?hvc0=${`${!!port}`}`;
    return screen.current
      ? attach(screen.current, socketRoute, { wanted: () => up.current, onOpen, onNotice })
      : undefined;
  }, [vm.id, port]);

  return (
    <section class="card terminal" aria-label="Console">
      <div class="toolbar">
        <LinkStatus vm={vm} open={open} notice={notice} />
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
