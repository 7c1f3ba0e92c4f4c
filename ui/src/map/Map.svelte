<!-- @component A map that is fitted to its sites, with moves as arcs. -->
<script lang="ts" module>
  export interface Pin {
    name: string;
    place: [number, number];
    color: string;
    /** The second line of the label. */
    text: string;
    /** The number in its middle, and what that counts. */
    apps: number;
    guests: string;
    /** The share of its capacity that is taken. */
    full?: number;
    state: string;
    isDown: boolean;
  }
  export interface Flow {
    from: string;
    to: string;
    size: number;
    isActive: boolean;
  }
</script>

<script lang="ts">
  import { count } from '../lib/format';
  import { links } from '../lib/route.svelte';
  import { outlines } from './land';
  import { arc, fit, placeLabels, spread, textWidth, type Point } from './layout';

  let { pins, flows }: { pins: Pin[]; flows: Flow[] } = $props();
  let width = $state(0);
  let height = $state(0);
  let land = $state.raw<string[]>([]);

  // As text, the places compare equal when only the values of the sites have changed.
  const placesText = $derived(JSON.stringify(pins.map((pin) => pin.place)));
  const places: Point[] = $derived(JSON.parse(placesText));
  const projection = $derived(width && height ? fit(places, width, height) : undefined);
  const isCrowded = $derived((width * height) / pins.length < 9000);
  const points = $derived(
    projection
      ? spread(
          places.map((place) => projection(place)!),
          isCrowded ? 25 : 40,
        )
      : [],
  );
  const marks = $derived(
    points
      .map(([x, y], index) => {
        const pin = pins[index];
        const usual = isCrowded ? 8 : pin.apps ? 13 + Math.min(Math.log10(pin.apps) * 2, 6) : 9;
        const radius = pin.isDown ? (isCrowded ? 13 : 21) : usual;
        const color = pin.isDown ? 'var(--bad)' : pin.color;
        const width = Math.max(textWidth(pin.name, 600), textWidth(pin.text, 400)) + 14;
        return { ...pin, color, x, y, radius, width, height: 36 };
      })
      .sort((a, b) => +b.isDown - +a.isDown),
  );
  const labels = $derived(placeLabels(marks, width, height));
  const byName = $derived(new Map(marks.map((mark) => [mark.name, mark])));

  $effect(() => {
    if (!projection) return;
    let isWanted = true;
    // Without its outlines, the map still shows the sites.
    outlines(projection).then(
      (paths) => isWanted && (land = paths),
      () => {},
    );
    return () => (isWanted = false);
  });
</script>

<div class="map" bind:clientWidth={width} bind:clientHeight={height}>
  <!-- The land is a layer of its own, so that an animated arc does not paint it again. -->
  <svg class="ground" {width} {height} aria-hidden="true">
    <path class="land" d={land[0]} /><path class="borders" d={land[1]} />
  </svg>
  <svg {width} {height} role="group" aria-label="Map of the sites">
    <marker
      id="tip"
      viewBox="0 0 10 10"
      refX="4"
      refY="5"
      markerWidth="11"
      markerHeight="11"
      markerUnits="userSpaceOnUse"
      orient="auto"
    >
      <path class="tip" d="M0 0L10 5L0 10L2 5z" />
    </marker>
    {#each flows as flow (`${flow.from} ${flow.to}`)}
      {const [from, to] = $derived([byName.get(flow.from), byName.get(flow.to)])}
      {#if from && to && from !== to}
        <path
          class={['arc', { active: flow.isActive }]}
          d={arc(from, to)}
          marker-end="url(#tip)"
          stroke-width={1.8 + Math.min(Math.log2(flow.size) / 2, 2)}
          role="img"
          aria-label="{count(flow.size, 'move')} from {flow.from} to {flow.to}"
        />
      {/if}
    {/each}
    {#each marks as mark, index (mark.name)}
      {const { x, y, radius } = $derived(mark)}
      {const label = $derived(labels[index])}
      <a
        href={links.site(mark.name)}
        class={{ down: mark.isDown }}
        data-site={mark.name}
        data-state={mark.state}
      >
        <title>{mark.name}: {mark.text}{mark.guests && `, ${mark.guests}`}</title>
        {#if label && isCrowded}<path
            class="leader"
            d="M{x},{y}L{label.x + label.width / 2},{label.y + 18}"
          />{/if}
        <circle
          class="halo"
          cx={x}
          cy={y}
          r={radius + (isCrowded ? 4 : 7)}
          style:fill={mark.color}
        />
        {#if mark.full}
          <circle
            class="full"
            cx={x}
            cy={y}
            r={radius + (isCrowded ? 2.5 : 4)}
            stroke-width={isCrowded ? 3 : 5}
            pathLength="1"
            stroke-dasharray="{mark.full} 1"
            transform="rotate(-90 {x} {y})"
          />
        {/if}
        <circle class="dot" cx={x} cy={y} r={radius} style:fill={mark.color} />
        {#if mark.isDown}
          <path class="cross" d="M{x - 6},{y - 6}l12,12m0,-12l-12,12" />
        {:else if mark.apps && !isCrowded}
          <circle class="core" cx={x} cy={y} r={radius - 4.5} />
          <text class="strong" {x} y={y + 4} text-anchor="middle">
            {mark.apps < 1000 ? mark.apps : `${Math.round(mark.apps / 1000)}k`}
          </text>
        {/if}
        {#if label}
          <rect {...label} rx="7" />
          <text class="strong" x={label.x + 7} y={label.y + 15}>{mark.name}</text>
          <text class="value" x={label.x + 7} y={label.y + 29}>{mark.text}</text>
        {/if}
      </a>
    {/each}
  </svg>
</div>

<style>
  .map {
    position: relative;
    height: clamp(20rem, min(var(--map-height, 62vh), 100vw), 50rem);
    overflow: hidden;
    border-radius: 10px;
    background: var(--sea);
  }
  svg {
    position: absolute;
    font-size: 12px;
  }
  .ground {
    will-change: transform;
  }
  .leader {
    stroke: var(--edge);
  }
  .land {
    fill: var(--land);
    stroke: var(--border);
    stroke-width: 0.7;
    stroke-linejoin: round;
  }
  .borders {
    fill: none;
    stroke: var(--border);
    stroke-width: 0.6;
  }
  .arc {
    fill: none;
    stroke: var(--busy);
    stroke-linecap: round;
    opacity: 0.7;
  }
  .arc.active {
    opacity: 1;
    stroke-dasharray: 7 7;
    animation: flow 0.7s linear infinite;
  }
  @keyframes flow {
    to {
      stroke-dashoffset: -14;
    }
  }
  .tip {
    fill: var(--busy);
  }

  .halo {
    opacity: 0.22;
  }
  a:hover .halo {
    opacity: 0.5;
  }
  .full {
    fill: none;
    stroke: var(--muted);
  }
  .dot {
    stroke: var(--card);
    stroke-width: 1.5;
  }
  .core {
    fill: var(--card);
  }
  .down .halo {
    fill-opacity: 0.25;
    opacity: 1;
    stroke: var(--bad);
    stroke-width: 2;
  }
  .cross {
    stroke: var(--card);
    stroke-width: 3;
    stroke-linecap: round;
  }
  rect {
    fill: var(--card);

    stroke: var(--line);
  }
  .strong {
    fill: var(--text);
    font-weight: 600;
  }
  .value {
    fill: var(--muted);
  }
  .down rect {
    fill: var(--bad);
    stroke: none;
  }
  .down text {
    fill: var(--card);
  }
</style>
