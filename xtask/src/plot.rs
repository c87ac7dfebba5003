//! `cargo xtask plot`: a chart of the results of `bench migrate`, for the documentation.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

/// Plot migration downtime against memory size, as SVG on standard output.
///
/// Each file is an output of `cargo xtask bench migrate --json`; if several contain the same case, the last wins.
/// Pre-copy gets one line for each dirty fraction, through the median downtimes, with whiskers up to the 99th
/// percentile. Stop-and-copy gets a single line, which shows for each size the shortest downtime of any dirty fraction.
#[derive(clap::Args)]
pub struct Args {
    /// Outputs of `cargo xtask bench migrate --json`
    #[arg(required = true, value_name = "FILE.json")]
    files: Vec<String>,
}

/// The edges of the area in which the lines are, in pixels; the legend is to the right of it.
const LEFT: f64 = 70.0;
const RIGHT: f64 = 570.0;
const TOP: f64 = 40.0;
const BOTTOM: f64 = 430.0;
/// Lines are offset by this many pixels, so that their whiskers do not overlap.
const SHIFT: f64 = 4.0;
/// The Okabe-Ito palette, which colour-blind readers can tell apart.
const COLOURS: [&str; 6] = ["#0072b2", "#009e73", "#e69f00", "#d55e00", "#cc79a7", "#56b4e9"];
const GRID: &str = "stroke='#dddddd'";

#[derive(Clone, Copy, PartialEq, Debug)]
struct Downtime {
    p50_ms: f64,
    p99_ms: f64,
}

/// Downtimes, keyed by memory size in MiB.
type Downtimes = BTreeMap<u64, Downtime>;

struct Series {
    name: String,
    colour: &'static str,
    downtimes: Downtimes,
}

/// A logarithmic axis: the values at its two ends, and their pixel positions.
struct Axis {
    values: (f64, f64),
    pixels: (f64, f64),
}

impl Axis {
    fn at(&self, value: f64) -> f64 {
        let ((least, most), (from, to)) = (self.values, self.pixels);
        from + (to - from) * (value / least).ln() / (most / least).ln()
    }
}

pub fn run(args: &Args) -> Result<()> {
    let mut cells = Cells::default();
    for path in &args.files {
        let report = std::fs::read_to_string(path).with_context(|| format!("read {path}"))?;
        cells
            .add(&report)
            .with_context(|| format!("{path} is not an output of `bench migrate`"))?;
    }
    println!("{}", picture(&cells.into_series())?);
    Ok(())
}

/// The benchmark's results, keyed by the dirty fraction in thousandths.
#[derive(Default)]
struct Cells {
    pre_copy: BTreeMap<u32, Downtimes>,
    stop_and_copy: BTreeMap<u32, Downtimes>,
}

impl Cells {
    fn add(&mut self, report: &str) -> Result<()> {
        let report: Value = serde_json::from_str(report)?;
        let lists = [("cells", &mut self.pre_copy), ("stop_and_copy", &mut self.stop_and_copy)];
        for (key, known) in lists {
            for cell in report[key].as_array().with_context(|| format!("it has no `{key}`"))? {
                let (dirty, memory_mib, downtime) =
                    read_cell(cell).with_context(|| format!("cannot draw {cell}"))?;
                known.entry(dirty).or_default().insert(memory_mib, downtime);
            }
        }
        Ok(())
    }

    fn into_series(self) -> Vec<Series> {
        // Use the baseline's best result, to keep the comparison fair.
        let mut best = Downtimes::new();
        for (memory_mib, downtime) in self.stop_and_copy.into_values().flatten() {
            if best.get(&memory_mib).is_none_or(|known| downtime.p50_ms < known.p50_ms) {
                best.insert(memory_mib, downtime);
            }
        }
        let name = "stop and copy, at best".to_owned();
        let mut all = vec![Series { name, colour: "black", downtimes: best }];
        let colours = COLOURS.into_iter().cycle();
        for ((dirty, downtimes), colour) in self.pre_copy.into_iter().zip(colours) {
            let name = format!("pre-copy, dirty fraction {}", f64::from(dirty) / 1e3);
            all.push(Series { name, colour, downtimes });
        }
        all.retain(|series| !series.downtimes.is_empty());
        all
    }
}

/// Ignores downtimes of zero, which a logarithmic axis cannot show.
fn read_cell(cell: &Value) -> Option<(u32, u64, Downtime)> {
    let ms = |key: &str| cell["outage_ms"][key].as_f64().filter(|ms| *ms > 0.0);
    let dirty = (cell["dirty_fraction"].as_f64()? * 1e3).round() as u32;
    let memory_mib = cell["memory_mib"].as_u64().filter(|mib| *mib > 0)?;
    Some((dirty, memory_mib, Downtime { p50_ms: ms("p50")?, p99_ms: ms("p99")? }))
}

fn picture(all: &[Series]) -> Result<String> {
    ensure!(!all.is_empty(), "the input contains no migration");
    let points = || all.iter().flat_map(|series| &series.downtimes);
    let mut sizes_mib: Vec<f64> = points().map(|(mib, _)| *mib as f64).collect();
    sizes_mib.sort_by(f64::total_cmp);
    sizes_mib.dedup();
    let times_ms = points().flat_map(|(_, downtime)| [downtime.p50_ms, downtime.p99_ms]);
    let x = Axis { values: around(sizes_mib.iter().copied()), pixels: (LEFT, RIGHT) };
    let y = Axis { values: around(times_ms), pixels: (BOTTOM, TOP) };
    let mut svg = String::from(
        "<svg xmlns='http://www.w3.org/2000/svg' width='800' height='480' viewBox='0 0 800 480' \
         font-family='sans-serif' font-size='12'>\n<rect width='800' height='480' fill='white'/>\n",
    );
    svg += &grid(&x, &y, &sizes_mib);
    for (index, series) in all.iter().enumerate() {
        let shift = SHIFT * (index as f64 - (all.len() - 1) as f64 / 2.0);
        svg += &curve(series, &Axis { pixels: (LEFT + shift, RIGHT + shift), ..x }, &y);
        svg += &legend(series, TOP + 10.0 + 20.0 * index as f64);
    }
    Ok(svg + "</svg>")
}

/// The ends of an axis with a margin on both sides of the values.
fn around(values: impl Iterator<Item = f64>) -> (f64, f64) {
    values.fold((f64::INFINITY, 0.0), |(least, most), value| {
        (f64::min(least, value / 1.4), f64::max(most, value * 1.4))
    })
}

fn grid(x: &Axis, y: &Axis, sizes_mib: &[f64]) -> String {
    let title = "Migration downtime: median, with whiskers to the 99th percentile";
    let middle = f64::midpoint(LEFT, RIGHT);
    let mut svg = text(middle, TOP - 20.0, "middle", title);
    svg += &text(middle, BOTTOM + 34.0, "middle", "guest memory");
    for &mib in sizes_mib {
        svg += &line(&[(x.at(mib), TOP), (x.at(mib), BOTTOM)], GRID);
        svg += &text(x.at(mib), BOTTOM + 14.0, "middle", &label(mib, "MiB", 1024.0, "GiB"));
    }
    let ticks = (0..7).flat_map(|power| [1, 2, 5].map(|digit: u32| digit * 10_u32.pow(power)));
    for ms in ticks.map(f64::from).filter(|ms| (y.values.0..=y.values.1).contains(ms)) {
        svg += &line(&[(LEFT, y.at(ms)), (RIGHT, y.at(ms))], GRID);
        svg += &text(LEFT - 6.0, y.at(ms), "end", &label(ms, "ms", 1e3, "s"));
    }
    svg + &line(&[(LEFT, TOP), (LEFT, BOTTOM), (RIGHT, BOTTOM)], "stroke='black'")
}

fn label(value: f64, unit: &str, factor: f64, larger_unit: &str) -> String {
    if value < factor {
        format!("{value} {unit}")
    } else {
        format!("{} {larger_unit}", (value / factor * 100.0).round() / 100.0)
    }
}

fn curve(series: &Series, x: &Axis, y: &Axis) -> String {
    let colour = series.colour;
    let (mut svg, mut medians) = (String::new(), Vec::new());
    for (mib, downtime) in &series.downtimes {
        let (at, p50, p99) = (x.at(*mib as f64), y.at(downtime.p50_ms), y.at(downtime.p99_ms));
        let whisker = [(at, p50), (at, p99), (at - 3.0, p99), (at + 3.0, p99)];
        svg += &line(&whisker, &format!("stroke='{colour}'"));
        svg += &format!("<circle cx='{at:.1}' cy='{p50:.1}' r='3' fill='{colour}'/>\n");
        medians.push((at, p50));
    }
    svg + &line(&medians, &thick(colour))
}

fn legend(series: &Series, y: f64) -> String {
    let sample = line(&[(RIGHT + 12.0, y), (RIGHT + 32.0, y)], &thick(series.colour));
    sample + &text(RIGHT + 38.0, y, "start", &series.name)
}

fn thick(colour: &str) -> String {
    format!("stroke='{colour}' stroke-width='2'")
}

fn line(points: &[(f64, f64)], style: &str) -> String {
    let points: Vec<String> = points.iter().map(|(x, y)| format!("{x:.1},{y:.1}")).collect();
    format!("<polyline points='{}' fill='none' {style}/>\n", points.join(" "))
}

fn text(x: f64, y: f64, anchor: &str, words: &str) -> String {
    format!("<text x='{x:.1}' y='{y:.1}' dy='4' text-anchor='{anchor}'>{words}</text>\n")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn report(memory_mib: u64, dirty: f64, ms: f64) -> String {
        let cell = |ms: f64| {
            let downtime = json!({ "p50": ms, "p99": 2.0 * ms });
            json!({ "memory_mib": memory_mib, "dirty_fraction": dirty, "outage_ms": downtime })
        };
        json!({ "cells": [cell(ms)], "stop_and_copy": [cell(100.0 * ms)] }).to_string()
    }

    #[test]
    fn several_reports_are_merged_into_one_chart() {
        let mut cells = Cells::default();
        let measured = [(256, 0.0, 9.0), (256, 0.0, 12.0), (256, 0.5, 20.0), (11008, 0.5, 40.0)];
        for (memory_mib, dirty, ms) in measured {
            cells.add(&report(memory_mib, dirty, ms)).unwrap();
        }
        let all = cells.into_series();
        let medians: Vec<f64> = all.iter().map(|series| series.downtimes[&256].p50_ms).collect();
        assert_eq!(medians, [1200.0, 12.0, 20.0]);
        let svg = picture(&all).unwrap();
        assert_eq!(svg.matches("<circle").count(), 5);
        for words in ["10.75 GiB", "dirty fraction 0.5", ">20 ms<", ">1 s<"] {
            assert!(svg.contains(words), "{words}: {svg}");
        }
    }

    #[test]
    fn an_axis_is_logarithmic() {
        let axis = Axis { values: (10.0, 1000.0), pixels: (400.0, 0.0) };
        assert_eq!([10.0, 100.0, 1000.0].map(|ms| axis.at(ms).round()), [400.0, 200.0, 0.0]);
    }

    #[test]
    fn unplottable_input_is_refused() {
        assert!(Cells::default().add("{}").is_err());
        assert!(Cells::default().add(&report(256, 0.0, 0.0)).is_err());
        assert!(picture(&Cells::default().into_series()).is_err());
    }
}
