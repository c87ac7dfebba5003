// Changes and long work against scripted replies.

import assert from 'node:assert/strict';
import { afterEach, mock, test } from 'node:test';
import { send } from '../../src/api/client';
import { runTask } from '../../src/api/task';
import { runWork, works } from '../../src/state/work';
import { resumeKey, upload, type Destination } from '../../src/views/images/upload';
import { forEachNamed } from '../../src/views/vms/bulk';
import { refusal, replies, requests, type Reply } from './globals';

const FILE = new File(['x'.repeat(1000)], 'a.raw', { lastModified: 5 });
const IMAGE = { kind: 'image', name: 'a', storage: '' } as const;

// Retries do not wait.
Object.assign(globalThis, { setTimeout: (run: () => void) => setImmediate(run) });

const STATUS = { task: 7, resume_key: resumeKey(FILE, IMAGE), bytes: 1000, offset: 512 };

afterEach(() => {
  requests.length = 0;
  assert.equal(replies.splice(0).length, 0);
});

/** A stream that breaks after these messages. */
const events = (...messages: object[]) =>
  new Response(messages.map((it) => `data: ${JSON.stringify(it)}\n\n`).join(''));
const lines = () => requests.map((it) => it.line);
const clone = () => runWork('Clone', (signal, report) => runTask({ route: '/clone' }, signal, report));
const uploadFile = (destination: Destination = IMAGE) =>
  runWork('Upload', (signal, report) => upload(FILE, destination, signal, report));

function scripted(name: string, script: Reply[], run: () => Promise<void>): void {
  void test(name, () => (replies.push(...script), run()));
}

scripted('work that always lasts is not asked to keep running', [new Response('event: end\n\n')], async () => {
  const request = { route: '/luns', body: { wwid: '3600' }, isLasting: true };
  await runWork('Add', (signal, report) => runTask(request, signal, report));
  assert.deepEqual(requests, [{ line: 'POST /luns', body: '{"wwid":"3600"}' }]);
});

scripted(
  'a broken stream is followed to the result of its task',
  [
    events({ task: 7 }),
    'lost',
    refusal('no_quorum'),
    events({ task: { outcome: 'running' } }),
    events({ task: { outcome: 'done' }, work: { vm_id: 'new' } }),
  ],
  async () => {
    assert.deepEqual(await clone(), { vm_id: 'new' });
    assert.deepEqual(requests[0], { line: 'POST /clone', body: '{"keep_running":true}' });
    assert.deepEqual(lines().slice(1), Array(4).fill('GET /tasks/7/result'));
  },
);

scripted('work without a task fails with its stream', [events({ task: 0 })], () =>
  assert.rejects(clone(), { code: 'unreachable' }),
);

scripted(
  'a task that fails reports its own error, whatever that says',
  [events({ task: 7 }), events({ task: { outcome: 'failed', error: 'cancelled by the NAS' } })],
  async () => {
    await assert.rejects(clone(), { message: 'cancelled by the NAS' });
    assert.equal(works.get()[0]?.outcome, 'failed');
  },
);

scripted(
  'a leader of release 0.2 leaves the error of the request',
  [events({ task: 7 }), refusal('unimplemented')],
  () => assert.rejects(clone(), { code: 'unreachable' }),
);

scripted('a deletion keeps running too', [new Response('event: end\n\n')], async () => {
  await runTask({ method: 'DELETE', route: '/backups/b?repository=r' }, new AbortController().signal, () => undefined);
  assert.deepEqual(lines(), ['DELETE /backups/b?repository=r&keep_running=true']);
});

scripted('cancelling aborts the request only if there is no task', [Response.json({})], async () => {
  for (const task of [0, 7]) {
    await runWork('Clone', async (signal, report) => {
      report({ task });
      works.get()[0]?.cancel();
      while (task && replies.length > 0) await new Promise(setImmediate);
      assert.equal(signal.aborted, !task);
    });
  }
  assert.deepEqual(lines(), ['POST /tasks/7/cancel']);
});

scripted(
  'an interrupted upload continues at the offset of the cluster',
  [refusal('not_found'), 'lost', 'lost', Response.json(STATUS), Response.json({})],
  async () => {
    await uploadFile();
    assert.match(requests[1]?.line ?? '', /resume_key=1000-5-\d+&bytes=1000&offset=0$/);
    assert.match(requests[4]?.line ?? '', /bytes=1000&offset=512$/);
    assert.equal(requests[4]?.body.length, 488);
  },
);

scripted(
  'only a raw upload is padded, and one with other settings begins again',
  [Response.json(STATUS), Response.json({})],
  async () => {
    await uploadFile({ ...IMAGE, format: 'raw' });
    assert.match(requests[1]?.line ?? '', /format=raw&.*&bytes=1024&offset=0$/);
  },
);

scripted(
  'the conversion of an upload is followed, and does not need the tab',
  [
    refusal('not_found'),
    Response.json({ task: 7 }, { status: 202 }),
    events({ task: { outcome: 'done' }, work: { vm_id: 'new' } }),
  ],
  async () => {
    const result = await uploadFile({ ...IMAGE, kind: 'vm', vm: { start: true, vcpus: undefined } });
    assert.deepEqual([result, works.get()[0]?.needsTab], [{ vm_id: 'new' }, undefined]);
    assert.match(requests[1]?.line ?? '', /kind=vm&name=a&vm.start=true&source=a.raw&detach=true&/);
  },
);

scripted(
  'an upload whose task was cancelled elsewhere does not begin again',
  [Response.json(STATUS), 'lost', refusal('not_found'), events({ task: { outcome: 'failed', cancelled: true } })],
  () => assert.rejects(uploadFile(), { name: 'AbortError' }),
);

scripted(
  'a refused upload cancels its task',
  [refusal('not_found'), refusal('invalid_argument'), Response.json(STATUS), Response.json(STATUS), Response.json({})],
  async () => {
    await assert.rejects(uploadFile(), { code: 'invalid_argument' });
    assert.equal(lines().at(-1), 'POST /tasks/7/cancel');
  },
);

scripted(
  'an upload that stores nothing gives up',
  [...Array.from({ length: 5 }, (): Reply[] => [refusal('not_found'), 'lost']).flat(), refusal('not_found')],
  () => assert.rejects(uploadFile(), { code: 'unreachable' }),
);

const change = () => send(new Request('/api/v1/vms', { method: 'POST', body: 'web-1' }));

scripted(
  'a change that the cluster has not begun is sent again',
  [refusal('no_quorum'), Response.json({})],
  async () => {
    assert((await change()).ok);
    assert.deepEqual(requests, Array(2).fill({ line: 'POST /vms', body: 'web-1' }));
  },
);

scripted('a change that may have begun is not sent again', [refusal('outcome_unknown')], () =>
  assert.rejects(change(), { code: 'outcome_unknown' }),
);

scripted(
  'a change gives up when an election brings no leader',
  [refusal('no_quorum'), refusal('no_quorum')],
  async () => {
    const clock = mock.method(performance, 'now', () => requests.length * 3000);
    await assert.rejects(change(), { code: 'no_quorum' }).finally(() => clock.mock.restore());
  },
);

function tag(): Promise<void> {
  const run = async (vm: string) => void (await send(new Request(`/api/v1/vms/${vm}`, { method: 'PATCH' })));
  return forEachNamed({ action: 'Tag', vms: ['a', 'b'], run, typed: ['set_tags'] }, String);
}

scripted(
  'an invalid field that all VMs share is refused once',
  [Response.json({ error: { code: 'invalid_argument', field: 'set_tags' } }, { status: 400 })],
  async () => {
    await assert.rejects(tag(), { field: 'set_tags' });
    assert.deepEqual(lines(), ['PATCH /vms/a']);
  },
);

scripted('another refusal of the first VM stops no other', [refusal('not_found'), Response.json({})], async () => {
  await tag();
  while (works.get()[0]?.outcome === 'running') await new Promise(setImmediate);
  assert.deepEqual([lines(), works.get()[0]?.error], [['PATCH /vms/a', 'PATCH /vms/b'], 'not done for 1 of 2 VMs']);
});
