// The cluster under test. Whoever starts it describes it in the environment:
//
// BELLWETHER_URLS      the consoles of the node1, node2 and node3, separated by commas
// BELLWETHER_PASSWORD  the password of the user `admin`
// BELLWETHER_IMAGE     an image of the test guest that boots with 64 MiB
// BELLWETHER_ECHO      an image that draws typed characters as pixels; see tests/cluster/tests/screen.rs
// BELLWETHER_BELL      the program `bell`, whose configuration is in the environment too
// BELLWETHER_CONTROL   a Unix socket that takes the commands of `control`, and answers each with `ok`
// BELLWETHER_KERNEL    only on the emulated KVM: the test guest, with its parameters in BELLWETHER_CMDLINE

import assert from 'node:assert/strict';
import { execFile, spawn } from 'node:child_process';
import { once } from 'node:events';
import { connect, createServer, type AddressInfo } from 'node:net';
import { createInterface } from 'node:readline';
import { setTimeout } from 'node:timers/promises';
import { promisify } from 'node:util';

export const NODES = [1, 2, 3];
export const TIMEOUT_MS = 60_000;
const POLL_MS = 250;

export function setting(name: string): string {
  const value = process.env[`BELLWETHER_${name}`];
  assert(value, `BELLWETHER_${name} is not set; tests/cluster.ts describes it`);
  return value;
}

/** The emulated KVM boots no firmware, so there a VM gets the guest of its image as a kernel. */
export const EMULATED_BOOT = process.env['BELLWETHER_KERNEL']
  ? { kernel: setting('KERNEL'), cmdline: setting('CMDLINE') }
  : undefined;

export function consoleUrl(node: number): string {
  const url = setting('URLS').split(',')[node - 1];
  assert(url, `BELLWETHER_URLS has no console for node${node}`);
  return new URL(url).origin;
}

export async function bell(...args: string[]): Promise<string> {
  return (await promisify(execFile)(setting('BELL'), args)).stdout;
}

export async function control(
  command: 'power-off' | 'power-on' | 'kill-controller' | 'start-controller',
  node: number,
) {
  const socket = connect(setting('CONTROL'));
  try {
    await once(socket, 'connect');
    socket.write(`${command} ${node}\n`);
    for await (const line of createInterface(socket)) return assert.equal(line, 'ok');
    assert.fail(`no answer to ${command} ${node}`);
  } finally {
    socket.destroy();
  }
}

/** Repeats a check until it passes. After the timeout, its last failure is thrown. */
export async function eventually<T>(check: () => Promise<T>): Promise<T> {
  const deadline = Date.now() + TIMEOUT_MS;
  for (;;) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
      await setTimeout(POLL_MS);
    }
  }
}

/** Runs `use` while `oidc-provider.mjs` serves on a free loopback port. */
export async function withProvider(callback: string, use: (issuer: string) => Promise<void>): Promise<void> {
  const probe = createServer().listen(0, '127.0.0.1');
  await once(probe, 'listening');
  const { address, port } = probe.address() as AddressInfo;
  await once(probe.close(), 'close');
  const provider = spawn(process.execPath, ['tests/oidc-provider.mjs', address, `${port}`, callback], {
    stdio: 'ignore',
  });
  try {
    const issuer = `http://${address}:${port}`;
    await eventually(() => fetch(`${issuer}/.well-known/openid-configuration`));
    await use(issuer);
  } finally {
    provider.kill();
  }
}
