import { useEffect, useRef, useState } from 'preact/hooks';
import uPlot from 'uplot';
import 'uplot/dist/uPlot.min.css';
import type { Schema } from '../api/types';
import { bytes, clock, dateTime, percent, rate } from '../format';
import { theme } from '../state/saved';
import { markName, Marks, type Mark } from './marks';

type History = Schema<'UsageHistory'>;
type Sample = Schema<'UsageSample'>;

interface Figure {
  title: string;
  series: [label: string, field: keyof Sample][];
  format: (value: number) => string;
  /** The top of the scale for a largest value. */
  top: (largest: number) => number;
}

const HEIGHT = 130;
const HOUR_MS = 3_600_000;
const DAY_MS = 24 * HOUR_MS;
/** A line is broken where samples are this many steps apart. */
const GAP_STEPS = 2.5;
/** How near the pointer must be to a mark, in pixels. */
const REACH = 6;
const powerOfTwo = (largest: number) => 2 ** Math.ceil(Math.log2(Math.max(largest, 1024)));

// prettier-ignore
const FIGURES: Figure[] = [
  { title: 'CPU', series: [['Used', 'cpu_percent']], format: percent, top: () => 100 },
  { title: 'Memory', series: [['Used', 'memory_bytes']], format: bytes, top: powerOfTwo },
  { title: 'Disk', series: [['Read', 'disk_read_bytes_per_s'], ['Write', 'disk_write_bytes_per_s']], format: rate, top: powerOfTwo },
  { title: 'Network', series: [['In', 'network_in_bytes_per_s'], ['Out', 'network_out_bytes_per_s']], format: rate, top: powerOfTwo },
];

export function Charts({ history }: { history: History }) {
  return (
    <>
      <div class="charts">
        {FIGURES.map((figure) => (
          <Chart key={figure.title} figure={figure} history={history} />
        ))}
      </div>
      {history.marks.length > 0 && <Marks marks={history.marks} />}
    </>
  );
}

/** The times of a chart with their samples. A time without one breaks the line. */
function points({ samples, step_ms }: History): { at: number; sample?: Sample }[] {
  return samples.flatMap((sample, index) => {
    const point = { at: sample.at_ms, sample };
    const isApart = point.at - (samples[index - 1]?.at_ms ?? point.at) > GAP_STEPS * step_ms;
    return isApart ? [{ at: point.at - step_ms }, point] : [point];
  });
}

/** An hour that has just begun shows only its last minutes. */
function timeRange({ samples, marks, from_ms, to_ms }: History): [number, number] {
  const first = Math.min(samples[0]?.at_ms ?? to_ms, marks[0]?.at_ms ?? to_ms, to_ms - HOUR_MS / 12);
  return [to_ms - from_ms > HOUR_MS ? from_ms : first, to_ms];
}

function timeLabel(at: number, step: number): string {
  if (step >= DAY_MS) return new Date(at).toLocaleDateString('en-US', { month: 'short', day: 'numeric' });
  return clock(at).slice(0, step < 60_000 ? 8 : 5);
}

/** Draws failovers last, so that no migration hides one. */
function drawMarks(plot: uPlot, marks: Mark[], style: CSSStyleDeclaration): void {
  const { ctx, bbox } = plot;
  const unit = Math.round(devicePixelRatio) || 1;
  ctx.save();
  for (const { kind, at_ms } of marks.toSorted((a, b) => b.kind.localeCompare(a.kind))) {
    const x = Math.round(plot.valToPos(at_ms, 'x', true));
    ctx.fillStyle = kind === 'failover' ? style.textDecorationColor : style.columnRuleColor;
    if (kind === 'failover') ctx.fillRect(x - unit, bbox.top, 2 * unit, bbox.height);
    else for (let y = 0; y < bbox.height; y += 5 * unit) ctx.fillRect(x - unit, bbox.top + y, 2 * unit, 2 * unit);
  }
  ctx.restore();
}

/** The indexes of the samples that have no neighbour, and so are on no line. */
function isolated(plot: uPlot, series: number): number[] {
  const values = plot.data[series] ?? [];
  return Array.from(values.keys()).filter(
    (at) => values[at] != null && values[at - 1] == null && values[at + 1] == null,
  );
}

/** A canvas cannot use CSS variables, so the chart's element carries its colours in properties that it does not use. */
function options({ series, format, top }: Figure, element: HTMLElement, history: () => History): uPlot.Options {
  const style = getComputedStyle(element);
  const dots = { show: false, size: 5, filter: isolated };
  const axis = { stroke: () => style.color, font: `11px ${style.fontFamily}`, ticks: { show: false } };
  const first = { stroke: () => style.caretColor, fill: () => style.caretColor.replace(')', ', 0.1)') };
  const second = { stroke: () => style.color, dash: [4, 3] };
  return {
    width: element.clientWidth,
    height: HEIGHT,
    ms: 1,
    padding: [8, 16, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false }, points: { show: false }, sync: { key: 'usage' } },
    scales: { x: { range: () => timeRange(history()) }, y: { range: (_plot, _least, largest) => [0, top(largest)] } },
    plugins: [{ hooks: { draw: (plot) => drawMarks(plot, history().marks, style) } }],
    series: [{}, ...series.map((_, index) => ({ width: 1.5, points: dots, ...(index ? second : first) }))],
    axes: [
      {
        ...axis,
        size: 24,
        space: 80,
        grid: { show: false },
        values: (_plot, times, _axis, _space, step) => times.map((at) => timeLabel(at, step)),
      },
      {
        ...axis,
        size: 72,
        grid: { stroke: () => style.outlineColor, width: 1 },
        splits: (_plot, _axis, _least, largest) => [0, largest / 2, largest],
        values: (_plot, values) => values.map(format),
      },
    ],
  };
}

/** What the pointer is at. */
interface Pointed {
  sample?: Sample;
  mark?: Mark;
}

function pointedAt(plot: uPlot, history: History): Pointed | undefined {
  const { idx, left = -1 } = plot.cursor;
  if (left < 0) return undefined;
  const mark = history.marks.findLast((it) => Math.abs(plot.valToPos(it.at_ms, 'x') - left) <= REACH);
  return { sample: points(history)[idx ?? -1]?.sample, mark };
}

function Chart({ figure, history }: { figure: Figure; history: History }) {
  const holder = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(null);
  const latest = useRef(history);
  const [pointed, setPointed] = useState<Pointed>();

  useEffect(() => {
    const element = holder.current;
    if (!element) return;
    const hooks = { setCursor: [(it: uPlot) => setPointed(pointedAt(it, latest.current))] };
    const chart = (plot.current = new uPlot(
      { ...options(figure, element, () => latest.current), hooks },
      [[]],
      element,
    ));
    const resizing = new ResizeObserver(() => chart.setSize({ width: element.clientWidth, height: HEIGHT }));
    resizing.observe(element);
    const redraw = () => requestAnimationFrame(() => chart.redraw());
    const system = matchMedia('(prefers-color-scheme: dark)');
    system.addEventListener('change', redraw);
    const unsubscribe = theme.subscribe(redraw);
    return () => {
      unsubscribe();
      system.removeEventListener('change', redraw);
      resizing.disconnect();
      chart.destroy();
    };
  }, []);
  useEffect(() => {
    latest.current = history;
    const all = points(history);
    const column = (field: keyof Sample) => all.map(({ sample }) => sample?.[field] ?? null);
    plot.current?.setData([all.map(({ at }) => at), ...figure.series.map(([, field]) => column(field))]);
  }, [history]);

  const last = history.samples.at(-1);
  const isCurrent = last && history.to_ms - last.at_ms <= GAP_STEPS * history.step_ms;
  const shown = pointed ? pointed.sample : isCurrent && last;
  const when = (at: number) => (history.to_ms - history.from_ms > HOUR_MS ? dateTime(at).slice(5, 16) : clock(at));
  const { mark, sample } = pointed ?? {};
  return (
    <figure class="card chart">
      <figcaption>
        <strong>{figure.title}</strong>
        <span class="muted">{mark ? `${markName(mark)}, ${when(mark.at_ms)}` : sample && when(sample.at_ms)}</span>
        {figure.series.map(([label, field]) => (
          <span key={field} class="series">
            <span class="muted">{label}</span> {shown ? figure.format(shown[field]) : '–'}
          </span>
        ))}
      </figcaption>
      <div ref={holder} class="plot" role="img" aria-label={`${figure.title} over time`} />
    </figure>
  );
}
