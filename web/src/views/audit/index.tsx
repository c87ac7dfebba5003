import { useState } from 'preact/hooks';
import { api, ok } from '../../api/client';
import { stream } from '../../api/stream';
import type { Schema } from '../../api/types';
import { count, dateTime, plural, sentence } from '../../format';
import { now } from '../../state/live';
import { useQuery } from '../../state/query';
import { setSearch, useSearch } from '../../state/router';
import { act } from '../../state/toasts';
import { runWork } from '../../state/work';
import {
  Badge,
  Button,
  Card,
  CopyButton,
  Dialog,
  Empty,
  Facts,
  Loaded,
  Notice,
  openDialog,
  Page,
  Select,
  Table,
  type Tone,
  type Option,
} from '../../ui';
import { saveFile } from '../shared/secret';

type Entry = Schema<'AuditEntry'>;

const OUTCOMES: Record<string, Tone> = {
  done: 'ok',
  failed: 'error',
  refused: 'warn',
  started: 'neutral',
  unknown: 'warn',
};
const TEXT_FILTERS = { user: 'User', action: 'Action', target: 'Target' };

export default function Audit() {
  const search = useSearch();
  const get = (name: string) => search.get(name) ?? '';
  const time = (name: string) => Math.max(0, Date.parse(get(name)) || 0);
  const filter = {
    user: get('user'),
    action: get('action'),
    target: get('target'),
    outcome: get('outcome'),
    since_ms: time('since'),
    until_ms: time('until'),
  };
  const filtered = Object.values(filter).some(Boolean);
  const outcomes = Object.keys(OUTCOMES).map((it): Option => [it, sentence(it)]);
  return (
    <Page
      title="Audit log"
      description="Every change, login and refusal. Each entry holds the hash of the one before it."
      actions={
        <Button icon="download" onClick={() => act(exportLog)}>
          Export all
        </Button>
      }
    >
      <div class="toolbar compact">
        {Object.entries(TEXT_FILTERS).map(([name, label]) => (
          <input
            key={name}
            type="search"
            aria-label={label}
            placeholder={label}
            maxLength={200}
            value={get(name)}
            onInput={(event) => setSearch({ [name]: event.currentTarget.value })}
          />
        ))}
        <Select
          label="Outcome"
          options={[['', 'Any outcome'], ...outcomes]}
          value={filter.outcome}
          onChange={(outcome) => setSearch({ outcome })}
        />
        {['since', 'until'].map((name) => (
          <label key={name} class="row muted">
            {sentence(name)}
            <input
              type="datetime-local"
              value={get(name)}
              onChange={(event) => setSearch({ [name]: event.currentTarget.value })}
            />
          </label>
        ))}
        {filtered && (
          <Button kind="quiet" href="/audit">
            Clear
          </Button>
        )}
      </div>
      <Entries filter={filter} />
    </Page>
  );
}

function Entries({ filter }: { filter: Record<string, string | number> }) {
  // The tokens of the pages after the first, which are valid only for the filter that they came from.
  const key = JSON.stringify(filter);
  const [trail, setTrail] = useState({ key, tokens: [] as string[] });
  const tokens = trail.key === key ? trail.tokens : [];
  const page_token = tokens.at(-1) ?? '';
  const query = useQuery(
    () => ok(api.GET('/audit', { params: { query: { ...filter, page_token } } })),
    [key, page_token],
    { keep: true, live: !page_token },
  );
  return (
    <Card>
      <Loaded query={query}>
        {({ entries, next_page_token, head_seq, head_hash }) => (
          <>
            <EntryTable entries={entries} />
            <div class="row">
              <span class="muted">
                The chain ends at entry {count(head_seq)}, with the hash{' '}
                <span class="mono">{head_hash.slice(0, 16)}…</span>
              </span>
              <CopyButton text={head_hash} label="Copy the hash" />
              <span class="push" />
              <Button small disabled={!page_token} onClick={() => setTrail({ key, tokens: tokens.slice(0, -1) })}>
                Newer
              </Button>
              <Button
                small
                disabled={!next_page_token || query.loading}
                onClick={() => setTrail({ key, tokens: [...tokens, next_page_token] })}
              >
                Older
              </Button>
            </div>
          </>
        )}
      </Loaded>
    </Card>
  );
}

function Outcome({ entry }: { entry: Entry }) {
  return (
    <Badge tone={OUTCOMES[entry.outcome]}>
      {sentence(entry.outcome)}
      {entry.count > 1 && ` ${count(entry.count)} times`}
    </Badge>
  );
}

function EntryTable({ entries }: { entries: Entry[] }) {
  const only = (name: 'user' | 'action' | 'target') => (it: Entry) =>
    it[name] && <a href={`/audit?${new URLSearchParams({ [name]: it[name] })}`}>{it[name]}</a>;
  // A gap stands for entries that the leader does not have. It has only a reason.
  const isGap = (it: Entry) => it.action === 'Gap';
  return (
    <Table
      label="Audit log"
      rows={entries}
      rowKey={(it) => it.seq}
      empty={
        <Empty icon="audit" title="No entry matches">
          Names must be given in full.
        </Empty>
      }
      columns={[
        { title: 'Time', cell: (it) => !isGap(it) && dateTime(it.at_ms) },
        { title: 'User', kind: 'text', cell: only('user') },
        { title: 'Action', cell: (it) => (isGap(it) ? 'Missing entries' : only('action')(it)) },
        { title: 'Target', kind: 'text', cell: (it) => (isGap(it) ? sentence(it.error) : only('target')(it)) },
        { title: 'Outcome', cell: (it) => <Outcome entry={it} /> },
        { title: 'From', cell: (it) => <span class="mono muted">{it.address}</span> },
        {
          title: 'Details',
          kind: 'actions',
          cell: (it) =>
            !isGap(it) && (
              <Button
                small
                kind="quiet"
                icon="right"
                label={`Details of entry ${it.seq}`}
                onClick={() => openDialog(<Details entry={it} />)}
              />
            ),
        },
      ]}
    />
  );
}

/** A long request is shortened, and then no longer JSON. */
function indented(request: string): string {
  try {
    return JSON.stringify(JSON.parse(request), null, 2);
  } catch {
    return request;
  }
}

function Details({ entry }: { entry: Entry }) {
  return (
    <Dialog wide title={`Entry ${entry.seq}: ${entry.action}`}>
      {entry.outcome === 'started' && (
        <Notice>The work is under way, or the leader changed before it could record the outcome.</Notice>
      )}
      <Facts
        items={[
          ['Time', dateTime(entry.at_ms)],
          ['User', `${entry.user} (${entry.kind})`],
          ['From', entry.address],
          ['Target', entry.target],
          ['Outcome', <Outcome entry={entry} />],
          !!entry.error && ['Reason', sentence(entry.error)],
          ['Hash', <span class="mono">{entry.hash}</span>],
          ['Previous hash', <span class="mono">{entry.previous}</span>],
        ]}
      />
      {entry.request && <pre>{indented(entry.request)}</pre>}
    </Dialog>
  );
}

/** Saves the whole chain, with one JSON entry on each line. */
function exportLog(): Promise<void> {
  return runWork('Export the audit log', async (signal, report) => {
    const parts: string[] = [];
    for await (const entry of stream<Entry>('GET', '/audit/export', { signal })) {
      if (parts.push(`${JSON.stringify(entry)}\n`) % 1000 === 0)
        report({ step: plural(parts.length, 'entry', 'entries') });
    }
    saveFile(`audit-${dateTime(now()).slice(0, 10)}.jsonl`, parts);
  });
}
