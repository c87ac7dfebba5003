import { api, ok } from '../../api/client';
import type { Schema } from '../../api/types';
import { dateTime, duration, sentence } from '../../format';
import { useQuery } from '../../state/query';
import { navigate, path, usePath } from '../../state/router';
import { can } from '../../state/session';
import {
  Badge,
  Card,
  Empty,
  ErrorNotice,
  Facts,
  Loaded,
  Menu,
  NotFound,
  Page,
  Table,
  Time,
  type MenuItem,
} from '../../ui';
import { AddButton, confirmItem, dialogItem, rowMenu } from '../shared/actions';
import { Links, Tags, vmLink } from '../shared/lists';
import { EditPlan, RunPlan, type Plan } from './dialogs';
import { Outcome, ReportBody, worst, type Report } from './report';

const PARENT = { label: 'Recovery plans', href: '/plans' };

export default function Plans() {
  const [, name, number] = usePath();
  const query = useQuery(() => Promise.all([ok(api.GET('/recovery-plans')), ok(api.GET('/recovery-reports'))]));
  return (
    <Loaded query={query}>
      {([{ plans }, { reports }]) => {
        const newest = reports.toReversed();
        if (!name) return <Overview plans={plans} reports={newest} />;
        if (number) {
          const report = reports.find((it) => it.plan === name && String(it.number) === number);
          return report ? (
            <Page title={`Report ${number} of ${name}`} parent={PARENT}>
              <Card>
                <ReportBody report={report} />
              </Card>
            </Page>
          ) : (
            <NotFound />
          );
        }
        const plan = plans.find((it) => it.name === name);
        return plan ? <Detail plan={plan} reports={newest.filter((it) => it.plan === name)} /> : <NotFound />;
      }}
    </Loaded>
  );
}

function actions(plan: Plan): (MenuItem | false)[] {
  const { name } = plan;
  return [
    can('dr.test') && dialogItem('Test', 'flask', <RunPlan name={name} mode="test" />),
    can('dr.run') && dialogItem('Switch over', 'migrate', <RunPlan name={name} mode="switchover" />),
    can('dr.run') && { ...dialogItem('Fail over', 'warn', <RunPlan name={name} mode="failover" />), danger: true },
    can('dr.manage') && dialogItem('Edit', 'edit', <EditPlan plan={plan} others={[]} />),
    can('dr.manage') &&
      confirmItem({
        action: 'Delete',
        subject: `plan ${name}`,
        consequence: 'Its tiers and its scheduled tests are deleted. Its reports and the replicas stay.',
        run: () => api.DELETE('/recovery-plans/{name}', { params: { path: { name } } }).then(() => navigate('/plans')),
      }),
  ];
}

function Overview({ plans, reports }: { plans: Plan[]; reports: Report[] }) {
  const create = (
    <AddButton allowed={can('dr.manage')} dialog={<EditPlan others={plans.map((it) => it.name)} />}>
      Create plan
    </AddButton>
  );
  const lastRun = ({ name }: Plan) => {
    const report = reports.find((it) => it.plan === name);
    return report ? (
      <>
        <Outcome report={report} /> <Time ms={report.begun_ms} />
      </>
    ) : (
      <Badge tone="warn">Never tested</Badge>
    );
  };
  const empty = (
    <Empty icon="plan" title="No recovery plans" action={<a href="/sites">Go to sites</a>}>
      A plan belongs to the site at which the VMs are to start. Replicate them to this site first.
    </Empty>
  );
  return (
    <Page title="Recovery plans" description="The order in which another site's VMs start here." actions={create}>
      <Card>
        <Table
          label="Recovery plans"
          rows={plans}
          rowKey={(it) => it.name}
          empty={empty}
          columns={[
            {
              title: 'Name',
              cell: (it) => (
                <a class="strong" href={path`/plans/${it.name}`}>
                  {it.name}
                </a>
              ),
            },
            { title: 'Tiers', kind: 'text', cell: (it) => it.tiers.map((tier) => tier.name).join(' → ') },
            { title: 'VMs', kind: 'number', cell: (it) => it.tiers.flatMap((tier) => tier.vms).length },
            { title: 'Last run', cell: lastRun },
            { title: 'Next test', cell: (it) => <Time ms={it.next_drill_ms} never="Not scheduled" /> },
            rowMenu((it: Plan) => it.name, actions),
          ]}
        />
      </Card>
      <Tests />
      {reports.length > 0 && <Reports reports={reports} />}
    </Page>
  );
}

function Detail({ plan, reports }: { plan: Plan; reports: Report[] }) {
  const pairs = (map: Record<string, string>) => <Tags names={Object.entries(map).map((pair) => pair.join(' → '))} />;
  const buttons = (
    <>
      <AddButton allowed={can('dr.test')} icon="flask" dialog={<RunPlan name={plan.name} mode="test" />}>
        Test
      </AddButton>
      <Menu label="Actions" items={actions(plan)}>
        Actions
      </Menu>
    </>
  );
  return (
    <Page title={plan.name} parent={PARENT} actions={buttons}>
      <Card title="Tiers" description="A tier starts when the one before it has passed its health gate.">
        <Table
          label="Tiers"
          rows={plan.tiers}
          columns={[
            {
              title: 'Tier',
              cell: (it) => (
                <span class="strong">
                  {plan.tiers.indexOf(it) + 1}. {it.name}
                </span>
              ),
            },
            { title: 'VMs', kind: 'text', cell: (it) => <Tags names={it.vms} /> },
            { title: 'Health gate', cell: (it) => <span class="mono">{it.gate || 'started'}</span> },
            { title: 'Timeout', kind: 'number', cell: (it) => duration((it.gate_timeout_s || 300) * 1000) },
          ]}
        />
      </Card>
      <Card title="Settings">
        <Facts
          items={[
            ['Network mapping', pairs(plan.networks)],
            ['New addresses', pairs(plan.addresses)],
            [
              'Automatic test',
              plan.drill_schedule && (
                <>
                  <span class="mono">{plan.drill_schedule}</span>, next <Time ms={plan.next_drill_ms} />
                </>
              ),
            ],
          ]}
        />
      </Card>
      <Reports reports={reports} />
    </Page>
  );
}

function Reports({ reports }: { reports: Report[] }) {
  return (
    <Card title="Reports">
      <Table
        label="Reports"
        rows={reports}
        rowKey={(it) => it.number}
        empty={
          <Empty icon="flask" title="This plan has never run">
            A test measures its RTO and RPO without affecting the real VMs.
          </Empty>
        }
        columns={[
          {
            title: 'Report',
            cell: (it) => (
              <a href={path`/plans/${it.plan}/${it.number}`}>
                {it.plan} #{it.number}
              </a>
            ),
          },
          { title: 'Result', cell: (it) => <Outcome report={it} /> },
          { title: 'Mode', cell: (it) => sentence(it.mode) },
          { title: 'Begun', cell: (it) => dateTime(it.begun_ms) },
          { title: 'RTO', kind: 'number', cell: (it) => worst(it, 'rto_ms') },
          { title: 'RPO', kind: 'number', cell: (it) => worst(it, 'rpo_ms') },
        ]}
      />
    </Card>
  );
}

function Tests() {
  type Test = Schema<'RecoveryTest'>;
  const { data, error } = useQuery(() => ok(api.GET('/recovery-tests')));
  if (!data?.tests.length) return <ErrorNotice error={error} />;
  const end = ({ name, vms }: Test) =>
    can('dr.test') &&
    confirmItem({
      action: 'End',
      subject: `test ${name}`,
      consequence: `The copies ${vms.join(', ')} are deleted, with their disks and their network. The replicas stay.`,
      run: () => api.DELETE('/recovery-tests/{test}', { params: { path: { test: name } } }),
    });
  return (
    <Card title="Running tests">
      <Table
        label="Running tests"
        rows={data.tests}
        rowKey={(it) => it.name}
        columns={[
          { title: 'Test', cell: (it) => <span class="strong">{it.name}</span> },
          { title: 'Copies', kind: 'text', cell: (it) => <Links names={it.vms} href={vmLink} max={8} /> },
          { title: 'Networks', cell: (it) => <Links names={it.networks} href={(name) => path`/networks/${name}`} /> },
          { title: 'Removed', cell: (it) => <Time ms={it.expires_ms} never="When it ends" /> },
          rowMenu(
            (it: Test) => it.name,
            (it) => [end(it)],
          ),
        ]}
      />
    </Card>
  );
}
