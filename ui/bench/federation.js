// The read models of a made-up federation, as a node would send them.

const HOUR = 3_600_000;
const range = (length, make) => Array.from({ length }, (_, index) => make(index));
/** A number from 0 to 1 that looks random, and is the same in every run. */
const noise = (seed) => Math.abs(Math.sin(seed * 12.9898) * 43758.5453) % 1;
const ago = (millis) => new Date(Date.now() - millis).toISOString();

const METRICS = {
  carbon: { unit: 'g/kWh', min: 0, max: 1000, lowerIsBetter: true },
  price: { unit: 'EUR/kWh', min: -0.2, max: 0.5, lowerIsBetter: true },
  load: { unit: 'ratio', min: 0, max: 1, lowerIsBetter: true },
};
const eachMetric = (make) =>
  Object.fromEntries(Object.entries(METRICS).map(([name, { max }]) => [name, make(max)]));

export const sites = range(100, (index) => ({
  name: `site-${index}`,
  operator: `operator-${index % 9}`,
  labels: {},
  location: {
    place: '',
    country: '',
    latitude: 40 + noise(index + 0.3) * 20,
    longitude: noise(index + 0.7) * 36 - 8,
  },
  state: index === 13 ? 'Lost' : 'Alive',
  heardAt: ago(0),
  metrics: eachMetric((max) => ({ value: noise(index + max) * max, source: 'configuration' })),
  backends: [{ name: 'default', healthy: true, total: { pods: 500 }, free: { pods: 400 } }],
}));

export const applications = range(10_000, (index) => ({
  namespace: `team-${index % 50}`,
  name: `app-${index}`,
  labels: { tier: index % 2 ? 'web' : 'batch' },
  createdAt: ago(index * 60_000),
  phase: index % 499 === 1 ? 'Degraded' : 'Running',
  health: { state: index % 499 === 1 ? 'degraded' : 'healthy', phase: 'Running' },
  sites: [`site-${index % 100}`],
  ready: '2/2',
  copies: [
    { site: `site-${index % 100}`, role: 'active', state: 'Ready', ready: '2/2', since: ago(HOUR) },
  ],
  addresses: [`app-${index}.example.org`],
  loss: null,
  message: '',
  data: [],
  jobs: [],
  version: '1',
}));

const moves = applications.slice(0, 1000).map(({ namespace, name, sites: [site] }, index) => ({
  namespace,
  name,
  from: site,
  to: `site-${(index * 7 + 1) % 100}`,
  at: ago(index * 60_000),
  time: ago(index * HOUR),
  reason: 'it scores better',
}));

export const snapshot = {
  reset: true,
  user: { name: 'benchmark', edit: ['*'], list: ['*'], sites: ['*'] },
  federation: {
    name: 'generated',
    servedBy: 'site-0',
    groups: 17,
    votes: {},
    leads: {},
    playedDay: [],
  },
  metrics: METRICS,
  jobs: [],
  findings: [
    {
      problem: 'site-13 is lost',
      help: 'start its node',
      severity: 'major',
      impact: [],
      sites: ['site-13'],
      applications: [],
    },
  ],
  sites,
  applications,
  moves: moves.slice(0, 100),
  roundTrips: Object.fromEntries(
    sites.map(({ name }) => [name, Object.fromEntries(sites.map((to, index) => [to.name, index]))]),
  ),
};

const amounts = (size) => ({ energyKwh: size, carbonGrams: size * 200, cost: size / 9 });
const figures = (size) => ({
  actual: amounts(size),
  withoutWaiting: amounts(size * 1.05),
  baselines: { average: amounts(size * 2), first: amounts(size * 1.2), best: amounts(size * 0.9) },
  moves: 1,
});
const times = range(90 * 24, (index) => ago((90 * 24 - index) * HOUR));
const period = {
  since: times[0],
  until: ago(0),
  failures: [{ site: 'site-13', from: times[2000] }],
};

const report = {
  ...period,
  by: 'app',
  total: figures(90_000),
  groups: applications.map((app) => ({ name: `${app.namespace}/${app.name}`, ...figures(9) })),
  series: times.map((time, index) => ({ time, ...figures(40 + noise(index) * 5) })),
  moves,
  stays: [{ site: 'site-0', from: times[0] }],
};

const decision = {
  app: applications[0],
  decidedAt: ago(HOUR),
  decidedBy: 'site-0',
  chosen: { site: 'site-0' },
  reason: 'site-0 scores best',
  weights: { carbon: 1 },
  candidates: sites.map(({ name }, index) => ({
    target: { site: name, backend: 'default' },
    score: 1 - index / 100,
    terms: [{ metric: 'carbon', raw: index * 10, normalized: 1 - index / 100, weight: 1 }],
    rejections: [],
  })),
};
const rates = (size) => ({ carbonGramsPerHour: size * 200, costPerHour: size / 9 });

/** The answer for each address that matches a pattern. The first match counts. */
export const answers = [
  [
    /^\/v1\/report\/sites/,
    { ...period, times, metrics: eachMetric((max) => times.map((_, index) => noise(index) * max)) },
  ],
  [/^\/v1\/report.*by=app/, report],
  [/^\/v1\/report/, { ...report, groups: report.groups.slice(0, 100) }],
  [/^\/v1\/why/, { decision, copies: applications[0].copies }],
  [/^\/v1\/traffic/, { gateways: 0, unanswered: [], uncounted: [] }],
  [/^\/v1\/plan/, { decisions: [decision], slots: [[]], effects: [], warnings: [] }],
  [
    /^\/v1\/stakes/,
    { paragraphs: [{ heading: 'Applications move', lines: moves.map(({ name }) => name) }] },
  ],
  [/^\/v1\/sites/, []],
  [/^\/v1\/revisions/, { revisions: [{ number: 1, createdAt: ago(HOUR), manifests: [] }] }],
  [
    /^\/v1\/simulate/,
    { applications: 10_000, moves, unplaced: [], before: rates(40), after: rates(41) },
  ],
  [/^\/apis?\//, { items: [] }],
];
