import { useState } from 'preact/hooks';
import { api, ok } from '../../api/client';
import type { Node, Schema } from '../../api/types';
import { duration, mib, plural, quoted, sentence } from '../../format';
import { NodePhase, Route } from '../../parts/states';
import { useQuery } from '../../state/query';
import { Dialog, Loaded, Notice, SelectField, Stat, Table, usePage } from '../../ui';

type Scenario = Schema<'WhatIfRequestInput'>;
type Forecast = Schema<'Forecast'>;

const ROWS = 8;

export function useForecast(scenario: Scenario | undefined) {
  return useQuery(!!scenario && (() => ok(api.POST('/what-if', { body: scenario }))), [scenario], { live: false });
}

/** Every node, rack and site that could lose power, by its label. */
function scenarios(nodes: Node[]): Map<string, Scenario> {
  const all = new Map<string, Scenario>(nodes.map(({ name }) => [`Node ${name}`, { nodes_down: [name] }]));
  for (const { site, rack } of nodes.filter((node) => node.rack)) {
    all.set(`Rack ${rack}${site && ` at ${site}`}`, { site_down: site, rack_down: rack });
  }
  for (const { site } of nodes.filter((node) => node.site)) all.set(`Site ${site}`, { site_down: site });
  return all;
}

export function WhatIf({ node }: { node?: string }) {
  const nodes = useQuery(() => ok(api.GET('/nodes')), [], { live: false });
  const all = scenarios(nodes.data?.nodes.filter((it) => it.phase !== 'gone') ?? []);
  const [chosen, setChosen] = useState(node && `Node ${node}`);
  const label = chosen ?? [...all.keys()][0] ?? '';
  const forecast = useForecast(all.get(label));
  return (
    <Dialog wide title="What if it fails?">
      <SelectField
        label="Loses power"
        hint="The cluster's own planner runs on a copy of its state. Nothing is changed."
        options={[...all.keys()]}
        value={label}
        onChange={setChosen}
      />
      <Loaded query={{ ...forecast, error: forecast.error ?? nodes.error }}>
        {(data) => <ForecastView forecast={data} />}
      </Loaded>
    </Dialog>
  );
}

function Verdict({ forecast: { refused, quorum, stuck, moves, storage_notes } }: { forecast: Forecast }) {
  const stranded = stuck.filter((vm) => !vm.before).length;
  if (refused)
    return (
      <Notice tone="error" title="The cluster would refuse this">
        {sentence(refused)}
      </Notice>
    );
  if (quorum && !quorum.kept) {
    return (
      <Notice tone="error" title="The cluster would lose its quorum">
        Only {quorum.left} of {quorum.voters} controllers would remain, so no VM would fail over.
      </Notice>
    );
  }
  if (stranded > 0) return <Notice tone="warn" title={`${plural(stranded, 'VM')} would find no other node`} />;
  if (moves.length > 0) return <Notice tone="ok" title="Every VM would find another node" />;
  // VMs on other nodes stall with a LUN.
  return <Notice tone="ok" title={storage_notes.length > 0 ? 'No VM would move' : 'No VM would be affected'} />;
}

export function ForecastView({ forecast }: { forecast: Forecast }) {
  const moves = usePage(forecast.moves, ROWS);
  const stuck = usePage(
    forecast.stuck.filter((vm) => !vm.before),
    ROWS,
  );
  const longest = forecast.moves.reduce((most, move) => Math.max(most, move.outage_ms), 0);
  return (
    <>
      <Verdict forecast={forecast} />
      {stuck.rows.length > 0 && (
        <Table
          label="VMs without a node"
          rows={stuck.rows}
          columns={[
            { title: 'VM', cell: (it) => <span class="strong">{it.vm}</span> },
            { title: 'Why it has no node', kind: 'text', cell: (it) => quoted(it.reason) },
          ]}
        />
      )}
      {stuck.pager}
      {forecast.storage_notes.length > 0 && (
        <Notice tone="warn" title="A storage’s LUN would be affected">
          {forecast.storage_notes.join(' ')}
        </Notice>
      )}
      {forecast.without_standby.length > 0 && (
        <Notice tone="warn" title="These VMs would have no standby">
          {forecast.without_standby.map((it) => it.vm).join(', ')}
        </Notice>
      )}
      {moves.rows.length > 0 && (
        <>
          <div class="stats">
            <Stat label="VMs that move" value={forecast.moves.length} />
            <Stat label="Longest downtime" value={duration(longest)} />
            <Stat label="Complete after" value={forecast.finished ? duration(forecast.ends_ms) : 'Over an hour'} />
          </div>
          <Table
            label="Predicted moves"
            rows={moves.rows}
            columns={[
              { title: 'VM', cell: (it) => <span class="strong">{it.vm}</span> },
              { title: 'Nodes', cell: (it) => <Route from={it.from} to={it.to} /> },
              { title: 'Downtime', kind: 'number', cell: (it) => duration(it.outage_ms) },
              { title: 'Why there', kind: 'text', cell: (it) => <span class="muted">{quoted(it.why)}</span> },
            ]}
          />
          {moves.pager}
          <Capacity nodes={forecast.nodes} />
        </>
      )}
    </>
  );
}

function Capacity({ nodes }: { nodes: Forecast['nodes'] }) {
  return (
    <Table
      label="Nodes afterwards"
      rows={nodes}
      columns={[
        { title: 'Node', cell: (it) => <span class="strong">{it.name}</span> },
        { title: 'Afterwards', cell: (it) => <NodePhase phase={it.phase} /> },
        { title: 'VMs', cell: (it) => <Route from={`${it.vms_before}`} to={`${it.vms_after}`} /> },
        {
          title: 'Free memory',
          cell: (it) => <Route from={mib(it.memory_free_before_mib)} to={mib(it.memory_free_after_mib)} />,
        },
        { title: 'Free vCPUs', cell: (it) => <Route from={`${it.vcpus_free_before}`} to={`${it.vcpus_free_after}`} /> },
      ]}
    />
  );
}
