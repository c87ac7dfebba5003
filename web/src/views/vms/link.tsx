// The WebSocket to a guest, for its console or its screen.

import { BASE } from '../../api/client';
import type { Vm } from '../../api/types';
import { quoted } from '../../format';
import { Badge } from '../../ui';
import { isUp } from './requests';

const RETRY_MS = 1000;
const RETRY_MAX_MS = 10_000;

export interface Link {
  /** Whether there is a guest to connect to. */
  wanted: () => boolean;
  onOpen: (open: boolean) => void;
  onNotice: (text: string) => void;
}

/** Sets up a new socket, and returns what closes it. It calls `onHealthy` once the guest has answered. */
type Use = (socket: WebSocket, onHealthy: () => void) => () => void;

/** Connects to a route of the API, and again whenever the connection ends. Returns what ends that. */
export function keepConnected(route: string, link: Link, use: Use): () => void {
  const ended = new AbortController();
  let close: (() => void) | undefined;
  let timer: number | undefined;
  let pauseMs = RETRY_MS;

  const retry = () => {
    close = undefined;
    link.onOpen(false);
    timer = setTimeout(connect, pauseMs);
    pauseMs = Math.min(pauseMs * 2, RETRY_MAX_MS);
  };
  const connect = () => {
    if (!link.wanted()) {
      timer = setTimeout(connect, RETRY_MS / 4);
      return;
    }
    const socket = new WebSocket(`${location.origin.replace('http', 'ws')}${BASE}${route}`);
    socket.addEventListener('close', retry, { signal: ended.signal });
    close = use(socket, () => {
      pauseMs = RETRY_MS;
      link.onNotice('');
    });
  };
  connect();

  return () => {
    ended.abort();
    clearTimeout(timer);
    close?.();
    link.onOpen(false);
  };
}

export function LinkStatus({ vm, open, notice }: { vm: Vm; open: boolean; notice: string }) {
  return (
    <span role="status" class="row">
      {open && <Badge tone="ok">Connected{vm.node && ` on ${vm.node}`}</Badge>}
      {!open && (isUp(vm) ? <Badge tone="busy">Connecting</Badge> : <Badge>Waiting for the VM to run</Badge>)}
      <span class="muted">{quoted(notice)}</span>
    </span>
  );
}
