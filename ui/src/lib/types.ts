// The answers of a node, as far as the pages read them.

export interface AppKey {
  namespace: string;
  name: string;
}
export interface Resources {
  cpuMillis: number;
  memoryBytes: number;
  pods: number;
}
export interface Metric {
  unit: string;
  min: number;
  max: number;
  lowerIsBetter: boolean;
}
export interface Finding {
  problem: string;
  help: string;
}
export interface Move extends AppKey {
  from: string;
  to: string;
  at: string;
  reason: string;
}

export interface Site {
  name: string;
  operator: string;
  labels: Record<string, string>;
  location: {
    place: string;
    country: string;
    gridZone: string;
    latitude: number;
    longitude: number;
  };
  state: string;
  cordoned: boolean;
  draining: boolean;
  heardAt: string | null;
  version: string;
  metrics: Record<
    string,
    { value: number | null; measuredAt: string | null; source: string; problem?: string }
  >;
  backends: {
    name: string;
    healthy: boolean;
    message: string;
    total: Resources;
    free: Resources;
  }[];
}

export interface App extends AppKey {
  labels: Record<string, string>;
  createdAt: string;
  phase: string;
  /** The sites of its active copies. */
  sites: string[];
  /** Whether it is meant to run at several sites. */
  several: boolean;
  ready: string | null;
  message: string;
  rollout: { state: string; updated: string[]; waiting: string[]; message: string } | null;
  /** The wishes that are not met. */
  wishes: string;
  copies: { site: string; role: string; state: string; slot: number }[];
  addresses: string[];
  pin: string | null;
  /** Why it lacks its data, until its user has confirmed that. */
  loss: string | null;
  /** Its data, and whether that stays as a kept volume when the application is deleted. */
  data: { medium: 'claim' | 'disk'; name: string; outlasts: boolean }[];
  /** Whether a drain leaves it where it is. */
  stays: boolean;
  /** Changes whenever its details do. */
  version: string;
}

/** The parts of the federation's state that an event replaces as a whole. */
export interface Summary {
  user: { name: string; edit: string[]; sites: string[] };
  federation: { name: string; servedBy: string; isolated: boolean };
  metrics: Record<string, Metric>;
  findings: Finding[];
  moves: Move[];
}

export interface Update extends Partial<Summary> {
  reset?: boolean;
  now: string;
  sites?: Site[];
  removedSites?: string[];
  applications?: App[];
  removedApplications?: AppKey[];
  roundTrips?: Record<string, Record<string, number>>;
}

/** An Application as the Kubernetes API has it. */
export interface AppObject {
  metadata: AppKey & { uid?: string; managedFields?: unknown };
  spec: unknown;
  status?: { losses?: Loss[] };
}

/** One start of an application without its data. */
export interface Loss {
  id: string;
  dataAt: { site: string };
  emptyAt: { site: string };
}

export interface Candidate {
  target: { site: string; backend: string };
  verdict: 'Chosen' | 'Suitable' | 'Filtered';
  score: number | null;
  stickiness: number;
  home?: number;
  wishes?: string[];
  roomPrice?: number;
  terms: { metric: string; raw: number | null; normalized: number; weight: number }[];
  warnings?: string[];
  rejections: { message: string }[];
}

export interface Decision {
  app: AppKey;
  slot?: number;
  decidedAt: string;
  decidedBy: string;
  chosen: { site: string } | null;
  reason: string;
  weights: Record<string, number>;
  candidates: Candidate[];
}

export interface Why {
  decision: Decision | null;
  now: Decision | null;
  slots?: Decision[];
  nowSlots?: Decision[];
  copies: {
    site: string;
    role: string;
    state: string;
    ready: string;
    since: string;
    message?: string;
  }[];
}

export interface Revision {
  number: number;
  createdAt: string;
  changedBy: string;
  changeCause: string;
  lastReady: boolean;
  hidden: boolean;
  manifests: unknown[];
  overrides: unknown[];
  expose: unknown[];
}

export interface Pod {
  metadata: { name: string; labels: Record<string, string> };
  spec: { containers: { name: string }[] };
  status: { phase: string; containerStatuses?: { ready: boolean; restartCount: number }[] };
}

export interface AppEvent {
  metadata: { name: string };
  type: string;
  reason: string;
  message: string;
  lastTimestamp: string;
}

export type Amounts = Record<'energyKwh' | 'carbonGrams' | 'cost', number | null>;
export type Baseline = 'average' | 'first' | 'best';
export interface Period {
  site: string;
  from: string;
  to: string | null;
}

export interface Figures {
  actual: Amounts;
  baselines: Record<Baseline, Amounts>;
  hours: number;
  hoursWithoutData: number;
  hoursWithoutCarbon: number;
  hoursWithoutPrice: number;
  moves: number;
}

export interface Report {
  since: string;
  until: string;
  hourSeconds: number;
  by: 'app' | 'namespace' | 'site';
  total: Figures;
  groups: (Figures & { name: string })[];
  series: (Figures & { time: string })[];
  moves: (AppKey & { time: string; from: string; to: string })[];
  failures: Period[];
  stays: Period[];
  waitsFor: string[];
}

export interface SiteHistory {
  until: string;
  times: string[];
  metrics: Record<string, (number | null)[]>;
  failures: Period[];
}

export interface Simulation {
  applications: number;
  moves: (AppKey & { from: string | null; to: string; reason: string })[];
  unplaced: (AppKey & { from: string | null; reason: string })[];
  before: Record<'carbonGramsPerHour' | 'costPerHour', number>;
  after: Record<'carbonGramsPerHour' | 'costPerHour', number>;
  unknown: number;
}
