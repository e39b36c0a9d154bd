// @ts-check
// eslint's recommended rules. Scripts of the web page run in a browser, all others in Node.js.
const js = require("@eslint/js");
const globals = require("globals");

const page = ["src/http/site/**"];

module.exports = [
  js.configs.recommended,
  { files: page.map((folder) => `${folder}/*.js`), languageOptions: { globals: globals.browser } },
  { ignores: page, languageOptions: { globals: globals.node } },
];
