/** Fetches every page of a list that the API keeps short. */
export async function allPages<Page extends { next_page_token: string }>(
  load: (page_token: string) => Promise<Page>,
): Promise<Page[]> {
  const pages = [await load('')];
  for (let token; (token = pages.at(-1)?.next_page_token);) pages.push(await load(token));
  return pages;
}
