// ESLint's rules. Patterns are relative to the repository root, where .ci/lint runs ESLint.

import js from '@eslint/js';
import globals from 'globals';

export default [
  js.configs.recommended,
  {
    linterOptions: { reportUnusedDisableDirectives: 'error' },
    rules: {
      eqeqeq: ['error', 'always', { null: 'ignore' }],
      'no-eval': 'error',
      'no-implied-eval': 'error',
      'no-new-func': 'error',
      'no-var': 'error',
      // These comments turn the type checker off. An expect-error comment is allowed, because it fails when unused.
      'no-warning-comments': ['error', { terms: ['@ts-nocheck', '@ts-ignore'] }],
      'prefer-const': 'error',
    },
  },
  { files: ['embedded/**'], languageOptions: { globals: globals.browser } },
  { ignores: ['embedded/**'], languageOptions: { globals: globals.nodeBuiltin } },
  { files: ['**/*.cjs'], ignores: ['embedded/**'], languageOptions: { globals: globals.node } },
  // Browser tests contain functions that run in the page.
  { files: ['tests/dashboard/**'], languageOptions: { globals: globals.browser } },
];
