import { svg } from "./dom.js";

const ring = (x, y, r) => `M${x - r} ${y}a${r} ${r} 0 1 0 ${2 * r} 0a${r} ${r} 0 1 0 ${-2 * r} 0`;
const PATHS = {
  access: `${ring(7.5, 6.5, 3)}M2 16.5c.5-5.5 10.5-5.5 11 0M15.5 5v6M12.5 8h6`,
  activity: `${ring(10, 10, 7.2)}M8.3 7l4.5 3-4.5 3z`,
  alert: "M10 3l8 14H2zM10 8.5v3.5M10 14.5v.1",
  arrow: "M4 10h12M11 5l5 5-5 5",
  audit: "M5 2.5h10v15H5zM7.5 8l1.7 1.7 3.3-3.4M8 13.5h4",
  branch: "M3 3h14v14H3zM3 8h14M9 8v9",
  branches: `M2 6h12M5 6v4a4 4 0 0 0 4 4h5${ring(16, 6, 2)}${ring(16, 14, 2)}`,
  changes: "M3 3h14v14H3zM3 10h14M6 6.5h4M6 13.5h4M8 11.5v4",
  transactions: "M7 3.5L3 7.5l4 4M3 7.5h9.5a4.5 4.5 0 0 1 0 9H7",
  close: "M6 6l8 8M14 6l-8 8",
  cluster: "M3 3h14v6H3zM3 11h14v6H3zM6 6h.1M6 14h.1",
  diff: "M10 3v8M6 7h8M6 16h8",
  keys: `${ring(6.5, 13.5, 3.5)}M9 11l8-8M14 6l2.5 2.5`,
  lock: "M5 9h10v8H5zM7 9V6a3 3 0 0 1 6 0v3",
  logs: "M3 4h14M3 8h9M3 12h14M3 16h7",
  menu: "M3 5h14M3 10h14M3 15h14",
  monitoring: "M2 11h3.5l3-7 3.5 12 2.5-5H18",
  moon: "M17 11.5A7.2 7.2 0 1 1 8.5 3a6 6 0 0 0 8.5 8.5",
  people: `${ring(7.5, 6.5, 3)}M2 16.5c.5-5.5 10.5-5.5 11 0M13 3.8a3 3 0 0 1 0 5.4M15 12.5c1.7.7 2.8 2 3 4`,
  projects: "M4 5c0-3 12-3 12 0s-12 3-12 0v10c0 3 12 3 12 0V5M4 10c0 3 12 3 12 0",
  queries: `${ring(10, 11, 6.5)}M10 11l2.5-3M8 2h4`,
  restore: "M3.3 12A7 7 0 1 0 4 6.5M3 3v4h4M10 6.5V10l2.5 2",
  roles: `${ring(10, 6.5, 3.3)}M3.5 17c.5-6 12.5-6 13 0`,
  settings: `M3 6h8M15 6h2M3 14h2M9 14h8${ring(13, 6, 2)}${ring(7, 14, 2)}`,
  snapshots: `M2.5 6H6l1.5-2h5L14 6h3.5v10h-15z${ring(10, 10.7, 2.6)}`,
  sql: "M3 5l5 5-5 5M10 15h7",
  tables: "M3 4h14v12H3zM3 8h14M3 12h14M8 4v12",
};

/** @param {keyof PATHS} name */
export const icon = (name) => svg("svg.icon", { viewBox: "0 0 20 20", "aria-hidden": "true" }, svg("path", { d: PATHS[name] }));
