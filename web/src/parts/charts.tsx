import { useEffect, useRef, useState } from 'preact/hooks';
import uPlot from 'uplot';
import 'uplot/dist/uPlot.min.css';
import type { Schema } from '../api/types';
import { bytes, clock } from '../format';
import { theme } from '../state/saved';

type Sample = Schema<'UsageSample'>;

interface Figure {
  title: string;
  series: [label: string, field: keyof Sample][];
  format: (value: number) => string;
  /** The top of the scale for a largest value. */
  top: (largest: number) => number;
}

const HEIGHT = 130;
const rate = (value: number) => `${bytes(value)}/s`;
const powerOfTwo = (largest: number) => 2 ** Math.ceil(Math.log2(Math.max(largest, 1024)));

// prettier-ignore
const FIGURES: Figure[] = [
  { title: 'CPU', series: [['Used', 'cpu_percent']], format: (value) => `${Number(value.toFixed(1))} %`, top: () => 100 },
  { title: 'Memory', series: [['Used', 'memory_bytes']], format: bytes, top: powerOfTwo },
  { title: 'Disk', series: [['Read', 'disk_read_bytes_per_s'], ['Write', 'disk_write_bytes_per_s']], format: rate, top: powerOfTwo },
  { title: 'Network', series: [['In', 'network_in_bytes_per_s'], ['Out', 'network_out_bytes_per_s']], format: rate, top: powerOfTwo },
];

export function Charts({ samples }: { samples: Sample[] }) {
  return (
    <div class="charts">
      {FIGURES.map((figure) => (
        <Chart key={figure.title} figure={figure} samples={samples} />
      ))}
    </div>
  );
}

/** A canvas cannot use CSS variables, so the chart's element carries its colours in properties that it does not use. */
function options({ series, format, top }: Figure, element: HTMLElement): uPlot.Options {
  const style = getComputedStyle(element);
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
    scales: { y: { range: (_plot, _least, largest) => [0, top(largest)] } },
    series: [{}, ...series.map((_, index) => ({ width: 1.5, points: { show: false }, ...(index ? second : first) }))],
    axes: [
      {
        ...axis,
        size: 24,
        space: 80,
        grid: { show: false },
        values: (_plot, times, _axis, _space, step) => times.map((at) => clock(at).slice(0, step < 60_000 ? 8 : 5)),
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

function Chart({ figure, samples }: { figure: Figure; samples: Sample[] }) {
  const holder = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(null);
  const [pointed, setPointed] = useState<number | null>(null);

  useEffect(() => {
    const element = holder.current;
    if (!element) return;
    const hooks = { setCursor: [({ cursor }: uPlot) => setPointed(cursor.idx ?? null)] };
    const chart = (plot.current = new uPlot({ ...options(figure, element), hooks }, [[]], element));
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
    const column = (field: keyof Sample) => samples.map((sample) => sample[field]);
    plot.current?.setData([column('at_ms'), ...figure.series.map(([, field]) => column(field))]);
  }, [samples]);

  const shown = samples.at(pointed ?? -1);
  return (
    <figure class="card chart">
      <figcaption>
        <strong>{figure.title}</strong>
        <span class="muted">{pointed !== null && shown && clock(shown.at_ms)}</span>
        {figure.series.map(([label, field]) => (
          <span key={field} class="series">
            <span class="muted">{label}</span> {figure.format(shown?.[field] ?? 0)}
          </span>
        ))}
      </figcaption>
      <div ref={holder} class="plot" role="img" aria-label={`${figure.title} over time`} />
    </figure>
  );
}
