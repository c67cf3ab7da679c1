// The moving dots of the map, on a canvas above the lines. One dot is one event, or a round number of events.

import { ARROW } from './layout.js';
import { map, topicOf } from './map-view.js';
import { colour, services, state, topicNamed } from './store.js';

const PIXELS_PER_SECOND = 130;
const DOTS_PER_SECOND_MAX = 12;
const DOTS_MAX = 700;
const FRAME_MS = 46;
const STEP = 3;

/** @typedef {import('./map-view.js').Line & { topic: string, points: DOMPoint[], due: number, perSecond?: number, queue?: number, colour?: string }} Flow */

const motion = {
  ratio: 1,
  isNew: false,
  canvas: null,
  plan: null,
  /** @type {Flow[]} */
  lines: [],
  /** @type {{ line: Flow, at: number }[]} */
  dots: [],
  eventsPerDot: 1,
  lastFrame: 0,
  isRunning: false,
};
const prefersStill = matchMedia('(prefers-reduced-motion: reduce)');

export const eventsPerDot = () => motion.eventsPerDot;

/** Takes the new rates, after each rendering. Draws while the canvas is on the page. */
export function animate(canvas) {
  if (!map.plan || !canvas) return;
  if (canvas !== motion.canvas || map.plan !== motion.plan) prepare(canvas);
  chooseScale();
  for (const line of motion.lines) setFlow(line);
  if (!motion.isRunning) {
    motion.isRunning = true;
    requestAnimationFrame(frame);
  }
}

function prepare(canvas) {
  const { width, height, lines } = map.plan;
  const ratio = Math.min(2, devicePixelRatio || 1);
  Object.assign(canvas, {
    width: Math.ceil(width * ratio),
    height: Math.ceil((height + 8) * ratio),
  });
  canvas.style.width = `${width}px`;
  canvas.style.height = `${height + 8}px`;
  Object.assign(motion, { canvas, plan: map.plan, ratio, dots: [], isNew: true });
  motion.lines = lines.map((line) => ({
    ...line,
    topic: topicOf(line),
    points: pointsOf(line.path),
    due: Math.random(),
  }));
}

/** Points of a path at equal distances. */
function pointsOf(path) {
  const element = document.createElementNS('http://www.w3.org/2000/svg', 'path');
  element.setAttribute('d', path);
  const length = element.getTotalLength();
  return Array.from({ length: Math.ceil(length / STEP) + 1 }, (_, index) =>
    element.getPointAtLength(index * STEP),
  );
}

/** Changes late, so that a small change of a rate does not change the meaning of all dots. */
function chooseScale() {
  const fastest = Math.max(
    0,
    ...motion.lines.map((line) => topicNamed(line.topic)?.published_per_second ?? 0),
  );
  const perSecond = fastest / motion.eventsPerDot;
  if (
    perSecond > DOTS_PER_SECOND_MAX * 1.3 ||
    (perSecond < DOTS_PER_SECOND_MAX / 4 && motion.eventsPerDot > 1)
  ) {
    const scales = Array.from({ length: 7 }, (_, power) =>
      [1, 2, 5].map((digit) => digit * 10 ** power),
    ).flat();
    motion.eventsPerDot = scales.find((scale) => fastest / scale <= DOTS_PER_SECOND_MAX) ?? 1e7;
  }
}

/** @param {Flow} line */
function setFlow(line) {
  const topic = topicNamed(line.topic);
  const isOutgoing = line.from.startsWith('t:');
  const service = services().find((it) => it.name === line.to.slice(2).split('@')[0]);
  const shares = isOutgoing ? 1 : Math.max(1, topic?.publishers.length ?? 1);
  line.perSecond = (topic?.published_per_second ?? 0) / shares / motion.eventsPerDot;
  // Events queue at the end of the line if their service does not handle them.
  const lag = service?.main.subscriptions.find((it) => it.topic === line.topic)?.lag;
  line.queue =
    isOutgoing && service?.problem && lag > 5 ? Math.min(7, Math.ceil(Math.log10(lag + 1) * 2)) : 0;
  // As the browser shows it, in the light or dark theme.
  line.colour = getComputedStyle(
    motion.canvas.parentNode.querySelector(`.lines polygon.${colour(line.topic)}`),
  ).fill;
}

function frame(now) {
  if (!motion.canvas.isConnected) {
    motion.isRunning = false;
    return;
  }
  const seconds = Math.min(0.2, (now - motion.lastFrame) / 1000);
  motion.lastFrame = now;
  if (motion.isNew || prefersStill.matches) fill();
  else if (state.link === 'live') move(seconds);
  draw();
  // Not each frame of the screen: that would cost twice as much and look the same.
  setTimeout(() => requestAnimationFrame(frame), FRAME_MS);
}

/** Puts dots where they would be by now, so that the first picture shows a flow. */
function fill() {
  motion.isNew = false;
  motion.dots = motion.lines
    .filter((line) => line.perSecond > 0)
    .flatMap((line) => {
      const distance = Math.max(16, PIXELS_PER_SECOND / line.perSecond);
      const n = Math.floor(lengthOf(line) / distance);
      return Array.from({ length: n }, (_, index) => ({ line, at: (index + 0.5) * distance }));
    });
}

const lengthOf = (line) => (line.points.length - 1) * STEP - ARROW - line.queue * 8;

function move(seconds) {
  for (const line of motion.lines) {
    line.due += line.perSecond * seconds;
    if (line.due >= 1) {
      line.due %= 1;
      motion.dots.push({ line, at: 0 });
    }
  }
  for (const dot of motion.dots) dot.at += PIXELS_PER_SECOND * seconds;
  motion.dots = motion.dots.filter((dot) => dot.at < lengthOf(dot.line)).slice(-DOTS_MAX);
}

function draw() {
  const pen = motion.canvas.getContext('2d');
  pen.setTransform(motion.ratio, 0, 0, motion.ratio, 0, 0);
  pen.clearRect(0, 0, motion.canvas.width, motion.canvas.height);
  const dot = (line, at) => {
    const point = line.points[Math.min(line.points.length - 1, Math.max(0, Math.round(at / STEP)))];
    pen.fillStyle = line.colour;
    pen.beginPath();
    pen.arc(point.x, point.y, 2.8, 0, 7);
    pen.fill();
  };
  for (const { line, at } of motion.dots) dot(line, at);
  for (const line of motion.lines)
    for (let n = 0; n < line.queue; n++)
      dot(line, (line.points.length - 1) * STEP - ARROW - 5 - n * 8);
}
