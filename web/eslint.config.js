import js from '@eslint/js';
import { defineConfig } from 'eslint/config';
import ts from 'typescript-eslint';

export default defineConfig({ ignores: ['.build', 'dist', 'src/api/schema.d.ts'] }, js.configs.recommended, {
  files: ['**/*.ts', '**/*.tsx'],
  extends: [ts.configs.recommendedTypeChecked],
  languageOptions: { parserOptions: { projectService: true } },
  rules: {
    eqeqeq: ['error', 'always', { null: 'ignore' }],
    'no-restricted-syntax': [
      'error',
      {
        selector:
          ':matches(Identifier, JSXIdentifier)[name=/^(innerHTML|outerHTML|insertAdjacentHTML|dangerously.*)$/]',
        message: 'The text of users and guests must stay text.',
      },
      { selector: 'JSXAttribute[name.name="style"]', message: 'Use a class.' },
    ],
  },
});
