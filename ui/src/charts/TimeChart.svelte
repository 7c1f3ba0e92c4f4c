<!-- @component Values over time, as steps. A period without data is hatched, and is not zero. -->
<script lang="ts" module>
  export interface Line {
    name: string;
    color: string;
    /** A value for each period, or all but the last. The first line is the subject of the chart. */
    values: (number | null | undefined)[];
  }
  export interface Mark {
    time: number;
    text: string;
    isFailure: boolean;
  }
</script>

<script lang="ts">
  import { tick, type Amount } from '../lib/format';
  import { chartTime, live } from '../lib/live.svelte';
  import { means, playedTicks, timeTicks, valueTicks } from './scale';

  interface Props {
    label: string;
    /** The start of each period, and then the end of the last one. */
    times: number[];
    lines: Line[];
    format: Amount;
    marks?: Mark[];
    /** Whether a period has a value, but lacks a part of its data. */
    isPartial?: (at: number) => boolean;
    /** What a hatched period means. */
    hatching?: string;
    /** Periods that stand out, each with its start and its end. */
    spans?: number[][];
    /** What these periods mean. */
    spanned?: string;
    /** The present, if the chart goes beyond it. */
    now?: number;
    height?: number;
  }
  let {
    label,
    times: allTimes,
    lines: allLines,
    format,
    marks = [],
    isPartial,
    hatching = 'data missing',
    spans = [],
    spanned,
    now,
    height = 190,
  }: Props = $props();
  const id = $props.id();
  const DASHES = ['', '6 4', '2 4', '9 3 2 3'];
  const [LEFT, TOP] = [74, 26];
  let width = $state(0);
  let pointed = $state<number>();

  // Steps narrower than a few pixels are noise, so neighbouring hours are shown as their mean.
  const merged = $derived(Math.ceil((allTimes.length * 4) / Math.max(width - LEFT, 200)));
  const times = $derived(
    allTimes.filter((_, at) => at % merged === 0 || at === allTimes.length - 1),
  );
  const lines = $derived(allLines.map((line) => ({ ...line, values: means(line.values, merged) })));
  const periods = $derived(times.length - 1);
  const [from, to] = $derived([times[0], times[periods]]);
  const known = $derived(lines.flatMap((line) => line.values).filter((value) => value != null));
  const ticks = $derived(valueTicks(Math.min(0, ...known), Math.max(0, ...known)));
  const labels = $derived.by(() => {
    const [most, day] = [(width - LEFT) / 66, live.playedDay];
    return day.length
      ? playedTicks(from, to, most, day).map((time) => ({ time, text: chartTime(time) }))
      : timeTicks(from, to, most).map((time) => ({ time, text: tick(time, to - from) }));
  });
  const bottom = $derived(height - 24);
  const x = (time: number) => LEFT + ((time - from) / (to - from || 1)) * (width - LEFT - 8);
  const y = (value: number) =>
    bottom - ((value - ticks[0]) / (ticks.at(-1)! - ticks[0])) * (bottom - TOP);
  const [left, right] = [(at: number) => x(times[at]), (at: number) => x(times[at + 1])];

  const steps = ({ values }: Line) =>
    values
      .map((value, at) =>
        value == null
          ? ''
          : `${values[at - 1] == null ? 'M' : 'L'}${left(at)},${y(value)}H${right(at)}`,
      )
      .join('');
  const block = (at: number, a: number, b: number) =>
    `M${left(at)},${a}H${right(at)}V${b}H${left(at)}z`;
  const area = $derived(lines[0].values.map((v, at) => (v == null ? '' : block(at, y(v), y(0)))));
  const gaps = $derived(
    allLines[0].values.map((value, at) =>
      value == null || isPartial?.(at)
        ? `M${x(allTimes[at])},${TOP}H${x(allTimes[at + 1])}V${bottom}H${x(allTimes[at])}z`
        : '',
    ),
  );
  const bands = $derived(
    spans
      .filter(([start, end]) => end >= from && start <= to)
      .map(([start, end]) => [x(Math.max(start, from)), x(Math.min(end, to))]),
  );
  const shown = $derived(marks.filter((mark) => mark.time >= from && mark.time <= to));
  const symbols = (isFailure: boolean, shape: string) => {
    const places = shown.filter((mark) => mark.isFailure === isFailure).map((mark) => x(mark.time));
    return [...new Set(places.map((at) => Math.round(at / 8) * 8))]
      .map((at) => `M${at},1${shape}`)
      .join('');
  };

  const last = $derived(lines[0].values.length - 1);
  const at = $derived(Math.min(pointed ?? last, last));
  const within = $derived(shown.filter(({ time }) => time >= times[at] && time < times[at + 1]));
  const reading = $derived(lines.map((line) => `${line.name}: ${format(line.values[at])}`));

  function point(event: PointerEvent) {
    const offset = event.clientX - (event.currentTarget as Element).getBoundingClientRect().left;
    pointed = Math.max(
      times.findLastIndex((time) => x(time) <= offset),
      0,
    );
  }
  function step(event: KeyboardEvent) {
    const next = { ArrowLeft: at - 1, ArrowRight: at + 1, Home: 0, End: periods }[event.key];
    if (next === undefined) return;
    event.preventDefault();
    pointed = Math.max(next, 0);
  }
</script>

<div
  class="chart"
  style:height="{height}px"
  bind:clientWidth={width}
  role="slider"
  tabindex="0"
  aria-label={label}
  aria-valuemin={0}
  aria-valuemax={last}
  aria-valuenow={at}
  aria-valuetext="{chartTime(times[at])}: {reading.join(', ')}"
  onpointermove={point}
  onkeydown={step}
  onpointerleave={() => (pointed = undefined)}
  onblur={() => (pointed = undefined)}
>
  {#if width}
    <svg {width} {height} aria-hidden="true">
      <pattern
        {id}
        width="6"
        height="6"
        patternUnits="userSpaceOnUse"
        patternTransform="rotate(45)"
      >
        <path class="grid" d="M3,0V6" />
      </pattern>
      <path d={gaps.join('')} fill="url(#{id})" />
      {#each ticks as value (value)}
        <path class="grid" d="M{LEFT},{y(value)}H{width - 8}" />
        <text x={LEFT - 7} y={y(value) + 4} text-anchor="end">{format(value)}</text>
      {/each}
      {#each labels as { time, text } (time)}
        {#if x(time) < width - 26}
          <text x={x(time)} y={height - 5} text-anchor="middle">{text}</text>
        {/if}
      {/each}
      <path d={area.join('')} style:fill={lines[0].color} opacity="0.15" />
      {#each bands as [start, end], index (index)}
        <rect
          class="span"
          x={start}
          y={TOP}
          width={Math.max(end - start, 3)}
          height={bottom - TOP}
        />
      {/each}
      {#if now !== undefined && now >= from && now <= to}
        <path class="now" d="M{x(now)},{TOP - 6}V{bottom}" />
        <text x={x(now)} y={TOP - 10} text-anchor="middle">now</text>
      {/if}
      {#each lines as line, index (line.name)}
        <path
          class="line"
          d={steps(line)}
          style:stroke={line.color}
          stroke-width={index ? 1.5 : 2.2}
          stroke-dasharray={DASHES[index % DASHES.length]}
        />
      {/each}
      <path class="move" d={symbols(false, 'm0,11l4,5l-4,5l-4,-5z')} />
      <path class="failure" d={symbols(true, 'm-4,1l8,8m0,-8l-8,8')} />
      {#if pointed !== undefined}<path class="cursor" d={block(at, TOP, bottom)} />{/if}
    </svg>
  {/if}
  {#if pointed !== undefined}
    <div class={['tip small', { left: left(at) > width / 2 }]}>
      <b>{chartTime(times[at])}</b>
      {#each reading as text (text)}<div>{text}</div>{/each}
      {#each within.slice(0, 3) as mark, index (index)}<div class="muted">{mark.text}</div>{/each}
      {#if within.length > 3}<div class="muted">and {within.length - 3} more</div>{/if}
    </div>
  {/if}
</div>
{#if lines.length > 1 || merged > 1 || shown.length || bands.length || gaps.some(Boolean)}
  <ul class="row small muted">
    {#each lines.length > 1 ? lines : [] as line, index (line.name)}
      <li>
        <svg width="22" height="8" aria-hidden="true">
          <path
            d="M0,4H22"
            style:stroke={line.color}
            stroke-width="2"
            stroke-dasharray={DASHES[index % DASHES.length]}
          />
        </svg>
        {line.name}
      </li>
    {/each}
    {#if shown.some((mark) => !mark.isFailure)}<li><span class="move">◆</span> move</li>{/if}
    {#if shown.some((mark) => mark.isFailure)}<li><span class="failure">✕</span> failure</li>{/if}
    {#if bands.length}<li><span class="swatch span"></span>{spanned}</li>{/if}
    {#if gaps.some(Boolean)}<li>▨ {hatching}</li>{/if}
    {#if merged > 1}<li>means of {merged} hours</li>{/if}
  </ul>
{/if}

<style>
  .chart {
    position: relative;
    touch-action: pan-y;
  }
  .chart svg {
    position: absolute;
  }
  text {
    fill: var(--muted);
    font-size: 11px;
  }
  .grid {
    stroke: var(--line);
  }
  .line {
    fill: none;
    stroke-linejoin: round;
  }
  .move {
    fill: var(--busy);
    stroke: var(--card);
    color: var(--busy);
  }
  .failure {
    stroke: var(--bad);
    stroke-width: 2;
    color: var(--bad);
  }
  .span {
    fill: var(--series-1);
    background: var(--series-1);
    opacity: 0.4;
  }
  .now {
    stroke: var(--edge);
  }
  .cursor {
    fill: var(--text);
    stroke: var(--text);
    opacity: 0.12;
  }
  .tip {
    position: absolute;
    z-index: 1;
    top: 1rem;
    right: 0.5rem;
    max-width: 75%;
    padding: 0.5rem 0.7rem;
    pointer-events: none;
    background: var(--card);
    border: 1px solid var(--line);
    border-radius: 8px;
    box-shadow: 0 4px 16px #0002;
  }
  .tip.left {
    right: auto;
    left: 4rem;
  }
</style>
