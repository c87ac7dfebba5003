import { useState } from 'preact/hooks';
import { api, ok } from '../api/client';
import type { ApiError } from '../api/error';
import type { Schema } from '../api/types';
import { dateTime, plural, words } from '../format';
import { connection, outage, type Connection } from '../state/live';
import { useQuery } from '../state/query';
import { savedStore } from '../state/saved';
import { can, session } from '../state/session';
import { useStore } from '../state/store';
import { Notice } from '../ui';
import { Remedy } from '../views/overview/remedy';

/** Saved, because they are needed when nobody can be asked for them. */
const consoles = savedStore('consoles', '');
session.subscribe(() => consoles.set(session.get()?.web_urls.join(' ') ?? consoles.get()));

/** Says why the cluster does not answer, and where else to try. */
function Outage({ state }: { state: Connection }) {
  const others = words(useStore(consoles)).filter((url) => url.startsWith('https://') && url !== location.origin);
  if (state === 'electing') {
    return <Notice title="The controllers are electing a leader">This takes a few seconds.</Notice>;
  }
  const noQuorum = state === 'no_quorum';
  return (
    <Notice tone="error" title={noQuorum ? 'The cluster has no quorum' : 'This controller is unreachable'}>
      {noQuorum
        ? 'This controller cannot reach a majority. Until more than half of the controllers are up, nothing can be changed and no VM fails over. '
        : 'The console keeps trying to reconnect. '}
      {session.get() && 'What you see may be out of date. '}
      {others.length > 0 && 'Other controllers: '}
      {others.map((url, index) => [
        index > 0 && ', ',
        <a href={url + location.pathname}>{url.replace('https://', '')}</a>,
      ])}
    </Notice>
  );
}

/** For a page without the stream of changes, whose request fails. It renders again with each failure. */
export function RequestOutage({ error }: { error: ApiError }) {
  const [since] = useState(() => performance.now());
  return <Outage state={outage(error.code, performance.now() - since)} />;
}

export function Banner() {
  const state = useStore(connection);
  if (state === 'live' || state === 'connecting') return null;
  return (
    <section class="banner" aria-label="Connection">
      <Outage state={state} />
    </section>
  );
}

/** Says on every view that the cluster is shut down, or that failover is suspended. */
export function FailoverBanner() {
  const { data } = useQuery(can('cluster.view') && (() => ok(api.GET('/cluster'))));
  if (!data || (!data.shutdown && data.failover_suspensions.length === 0)) return null;
  return (
    <section class="banner" aria-label="Failover">
      {data.shutdown && <Shutdown status={data.shutdown} />}
      <Suspensions all={data.failover_suspensions} />
    </section>
  );
}

function Shutdown({ status: { phase, task, by, since_ms } }: { status: Schema<'ShutdownStatus'> }) {
  const request = (
    <>
      Requested by {by} on {dateTime(since_ms)}, in <a href={`/tasks/${task}`}>task {task}</a>.
    </>
  );
  if (phase === 'starting') {
    return (
      <Notice tone="warn" title="The cluster is starting its VMs">
        {request}
      </Notice>
    );
  }
  return (
    <Notice tone="error" title={phase === 'down' ? 'The cluster is shut down' : 'The cluster is shutting down'}>
      No VM starts or fails over. {request} <Remedy action="start-cluster" />
    </Notice>
  );
}

const NAMED_MAX = 5;

function Suspensions({ all }: { all: Schema<'FailoverSuspension'>[] }) {
  const cluster = all.find((it) => it.vm === '');
  if (cluster) {
    return (
      <Notice tone="warn" title="HA is off">
        {cluster.requested_by} suspended failover and fencing until {dateTime(cluster.until_ms)}.{' '}
        <Remedy action="resume-failover" />
      </Notice>
    );
  }
  if (all.length === 0) return null;
  const named = all.slice(0, NAMED_MAX).map(({ vm, until_ms }) => `${vm} until ${dateTime(until_ms)}`);
  return (
    <Notice tone="warn" title={`HA is off for ${plural(all.length, 'VM')}`}>
      Failover is suspended for {named.join(', ')}
      {all.length > NAMED_MAX && ` and ${all.length - NAMED_MAX} more`}.{' '}
      <Remedy action="resume-failover" names={all.map((it) => it.vm)} />
    </Notice>
  );
}
