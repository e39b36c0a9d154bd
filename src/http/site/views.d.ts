// The JSON of the routes below /view, as src/http/view serializes it. Only the type checker reads this file.

export interface ListingPage {
  keys: { hex: string; type: string | null }[];
  next: string | null;
}

export interface ClippedBytes {
  hex: string;
  bytes: number;
}

export interface ElementRow {
  at?: string;
  parts: ClippedBytes[];
  score?: string;
  ttl_millis?: number;
  version?: number;
  fields?: number;
}

export interface TextPart {
  offset: number;
  hex: string;
  is_json: boolean;
}

export interface ValuePage {
  type: string;
  ttl_millis: number | null;
  length: number | null;
  text: TextPart | null;
  rows: ElementRow[];
  tables?: { name: string; key_type: string; rows: number }[];
  table?: string;
  next: string | null;
}

export interface Payload {
  text: string;
  is_json: boolean;
  bytes: number;
}

export interface Tries {
  tries: number;
  last_error: string | null;
}

export interface Listed<Item> {
  count: number;
  items: Item[];
}

export interface EntityReport {
  paused: boolean;
  timers: Listed<Tries & { name: string | null; message: string; payload: Payload; due: number; period_millis: number | null }>;
  outgoing: Listed<Tries & { kind: string; to: string; message: string; payload: Payload; due: number | null }>;
  subscriptions: Listed<Tries & { topic: string; message: string; position: number }>;
  jobs: Listed<Tries & { name: string; key: string; payload: Payload | null; due: number | null; node: number | null }>;
  warnings: string[];
}

export interface RunSummary {
  status: string;
  began: number | null;
  ended: number | null;
  error: string | null;
}

export interface RunsPage {
  runs: (RunSummary & { run: string })[];
  next: string | null;
}

export interface Step {
  name: string;
  kind: string;
  target: string;
  began: number;
  ended: number | null;
  deadline: number | null;
  is_dropped: boolean;
  is_unsent: boolean;
  result: string | null;
  error: string | null;
  tries: number | null;
  last_error: string | null;
}

export interface StepsPage extends RunSummary {
  version: number;
  now: number;
  input: string | null;
  output: string | null;
  progress: string | null;
  is_cancel_requested: boolean;
  can_retry: boolean;
  waiting_signals: string[];
  step_count: number;
  steps: Step[];
  next: string | null;
}

export interface SingletonEvent {
  at: number;
  token: number;
  event: string;
  cause: string;
}

export interface NodeView {
  id: number;
  error: string | null;
  status?: {
    entities?: { types?: object; waiting?: object; dead_letters?: number; quarantined?: number; workflows?: Record<string, { stuck: number; failed: number }> };
    remote_actors?: { name: string; state: string; restarts: number; inbox: number; received: number; rejected: number; warning: string | null; events?: SingletonEvent[] }[];
  } | null;
}

export interface EntitiesView {
  types: Record<string, { messages: string[]; nodes: number[]; handled_per_second: number; refused_per_second: number; waiting: number }>;
  missing: Record<string, string[]>;
  jobs: Record<string, { waiting: number; oldest_millis: number; running: number; longest_try_millis: number; failing: number }>;
  subscribers: { entity: string; topic: string; subscribers: number; messages: number }[];
  warnings: string[];
  faults: {
    dead_letter_count: number;
    dead_letters: { id: string; at: number; kind: string; from: string; to: string; message: string; payload: Payload | null; tries: number; reason: string }[];
    quarantine_count: number;
    quarantine: { message: string; entity: string; reason: string; node: number; at: number }[];
    error: string | null;
  } | null;
}
